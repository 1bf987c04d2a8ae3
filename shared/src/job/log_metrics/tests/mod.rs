mod ranking;

use trainyard_proto::v1::{Attempt, AttemptNode, AttemptNodeStatus, PrintedMetric};

use super::*;

fn summary(source: Source, log: &str) -> Vec<PrintedMetric> {
    let (mut parser, mut summary) = (Parser::new(source), Summary::default());
    for line in log.split(['\n', '\r']) {
        for reading in parser.line(line) {
            summary.add(reading);
        }
    }
    summary.metrics(true)
}

/// Checks the last values of each log, and reports all differences.
fn check(source: Source, logs: &[(&str, &str)]) {
    let wrong = logs.iter().filter_map(|(log, expected)| {
        let metrics = summary(source, log);
        let shown = metrics
            .iter()
            .map(|it| format!("{}={}", it.name, last_value(it)));
        let shown = shown.collect::<Vec<_>>().join(" ");
        (shown != *expected).then(|| format!("{log}\n   found {shown}\nexpected {expected}\n"))
    });
    let wrong: String = wrong.collect();
    assert!(wrong.is_empty(), "{wrong}");
}

fn job(attempts: &[&str]) -> Job {
    let attempt = |log: &&str| Attempt {
        nodes: vec![AttemptNode {
            status: Some(AttemptNodeStatus {
                metrics: summary(Source::Stdout, log),
                ..AttemptNodeStatus::default()
            }),
            ..AttemptNode::default()
        }],
        ..Attempt::default()
    };
    Job {
        attempts: attempts.iter().map(attempt).collect(),
        ..Job::default()
    }
}

#[test]
fn the_output_of_frameworks_is_read() {
    let logs = [
        (
            "{'loss': 2.3, 'learning_rate': 5e-05, 'epoch': 0.5}",
            "loss=2.3 learning_rate=0.00005 epoch=0.5",
        ),
        (
            "{'eval_loss': '2.464', 'eval_runtime': '0.0112', 'eval_samples_per_second': '1430', 'epoch': '0.2344'}",
            "eval_loss=2.464 epoch=0.2344",
        ),
        (
            "13/13 - 0s - 14ms/step - accuracy: 0.9120 - loss: 0.3615 - own: 2.5",
            "accuracy=0.912 loss=0.3615 own=2.5",
        ),
        (
            "Epoch 0:   6%|▋         | 1/16 [00:00<00:00, 61.06it/s, v_num=0, train_loss=2.380]",
            "epoch=0 train_loss=2.38",
        ),
        (
            "Epoch 7/7  ━━━ 16/16 0:00:00 • 0:00:00 563.98it/s v_num: 0.000\n    train_loss: 0.005",
            "train_loss=0.005",
        ),
        (
            "│         test_acc          │    0.91     │",
            "test_acc=0.91",
        ),
        (
            "2026-01-02 03:04:05,678 INFO:root:step=3 loss=0.333",
            "step=3 loss=0.333",
        ),
        (
            " iteration 10/ 500 | elapsed time per iteration (ms): 13.5 | learning rate: 1.0E-04 | global batch size: 8 | \
             lm loss: 1.2E+00 | loss scale: 1.0 | grad norm: 2.5 | number of nan iterations:   0 |",
            "iteration=10 learning_rate=0.0001 lm_loss=1.2 grad_norm=2.5",
        ),
        (
            "I1226 19:25:38.377028  4631 solver.cpp:218] Iteration 100 (20 iter/s, 0s/20 iters), loss = 0.25\n\
             I0102 03:04:05.7 77 solver.cpp:397]     Test net output #0: accuracy = 0.9\n\
             I0102 03:04:05.7 77 solver.cpp:397]     Test net output #1: loss = 0.5 (* 1 = 0.5 loss)",
            "iteration=100 loss=0.25 test_accuracy=0.9 test_loss=0.5",
        ),
    ];
    check(Source::Stdout, &logs);
    check(Source::Stderr, &logs);
}

#[test]
fn the_notations_of_scripts_are_read() {
    check(
        Source::Stdout,
        &[
            (
                "epoch=1 loss=0.5, accuracy=80%",
                "epoch=1 loss=0.5 accuracy=80",
            ),
            (
                "{\"loss\": 0.3, \"note\": \"x\", \"deep\": {\"a\": 1}}",
                "loss=0.3",
            ),
            (
                "{\"loss\": 0.6, \"grad_norm\": NaN, \"x\": -Infinity}",
                "loss=0.6 grad_norm=NaN x=-inf",
            ),
            (
                "loss=tensor(0.33, device='cuda:0', grad_fn=<Mean>) acc=tensor([0.5])",
                "loss=0.33 acc=0.5",
            ),
            (
                "{'loss': np.float32(0.25), 'acc': tensor(1.)}",
                "loss=0.25 acc=1",
            ),
            ("iter 1: loss 0.33, time 12.5ms", "iter=1 loss=0.33"),
            (
                "Epoch [2/5], Train Loss: 0.3 Val Loss: 0.4 Acc: 81.5%",
                "epoch=2 train_loss=0.3 val_loss=0.4 val_acc=81.5",
            ),
            (
                "\u{1b}[32mloss\u{1b}[0m=\u{1b}[1m−0.5\u{1b}[0m\u{8}\u{8}",
                "loss=-0.5",
            ),
            ("accuracy: 0.6\nTarget accuracy: 0.99", "accuracy=0.6"),
            ("loss: 0.5\nTime to compute loss: 0.002", "loss=0.5"),
            (
                "loss=0.5\nStopping when loss = 0.001, or if loss=nan",
                "loss=0.5",
            ),
            ("Baseline accuracy: 0.7", "baseline_accuracy=0.7"),
            ("The final loss: 0.25.", "loss=0.25"),
        ],
    );
}

#[test]
fn other_numbers_are_not_metrics() {
    let logs = [
        "--lr=0.1 url=http://x?a=1 y = 3",
        "SHLVL=1\nPYTHONUNBUFFERED=1\nLS_COLORS=rs=0:di=01;34\nPARAM_AUX_LOSS=0.5\nSHLVL=2",
        "Map: 50%|█  | 1/2 [00:01<00:01, 2.5it/s]\rMap: 100.0%|███| 2/2 [00:02<00:00, 2.6it/s]",
        "started: 12:30:45 torch: 2.10.0 version=1.2 python=3.13 cuda: 12.4",
        "Total params: 2\nTotal params: 3\nerror: 404\nprecision=16",
        "(0): Linear(in_features=784, out_features=128)\n(1): Linear(in_features=128, out_features=10)",
        "Namespace(lr=0.1, aux_loss=0.4)",
        "saved ckpt/epoch=3-val_loss=0.25.ckpt",
        "Accuracy: 9800/10000, loss: 1,234.5, loss=[0.1, 0.2], loss=tensor([0.1, 0.2]), loss time: 3.5 s",
        "    loss = 0.5 * (a + b)",
        "+ python train.py aux_loss=0.4",
        "base_lr: 0.01\nloss_weight: 1\nnum_output: 20\nnum_output: 50",
        "lr=0.1\nseed=1\nbatch_size=32",
        "epochs=9, batch=16, imgsz=640, workers=8, seed=0, iou=0.7, max_det=300, lr0=0.01, momentum=0.9, box=7.5, cls=0.5, dfl=1.5, nbs=64",
    ];
    check(Source::Stdout, &logs.map(|log| (log, "")));
    check(Source::Stderr, &[("socket fd=23\nsocket fd=24", "")]);
}

#[test]
fn a_number_that_is_printed_once_needs_a_reason() {
    check(
        Source::Stdout,
        &[
            (
                "tau=0.5\nloss=2\nloss=1\ntest_acc=0.9\nown=0.7\nseed=1",
                "loss=1 test_acc=0.9 own=0.7",
            ),
            ("seed=1\nown=0.7", "own=0.7"),
            ("own=1\nown=2\nloss=1", "own=2 loss=1"),
        ],
    );
    check(
        Source::MetricsFile,
        &[(
            "{\"seed\": 1, \"time\": 2, \"lr\": 3}",
            "seed=1 time=2 lr=3",
        )],
    );
}

#[test]
fn training_and_validation_results_stay_apart() {
    let logs = [
        "{\"split\":\"train\",\"loss\":0.2}\n{\"loss\":0.9,\"split\":\"val\"}",
        "phase=train loss=0.2\nloss=0.9 phase=val",
        "Train:\n  loss: 0.2\nValidation:\n  loss: 0.9",
        "loss=0.3\nValidation results:\nloss: 0.9\nloss=0.2",
        "loss: 0.2 (train) loss: 0.9 (val)",
        "loss=0.2 [val] loss=0.9",
    ];
    check(
        Source::Stdout,
        &logs.map(|log| (log, "loss=0.2 val_loss=0.9")),
    );
}

#[test]
fn formulas_settings_and_ambiguous_names_are_not_results() {
    let logs = [
        "Using loss: 1 x CE + 0.1 x KL",
        "loss: 0.5 * CE",
        "loss: 1 for each class",
        "grad_acc=4 acc_steps=2",
        "loss: 0.2 loss: 0.9",
    ];
    check(Source::Stdout, &logs.map(|log| (log, "")));
    assert!(diverged_loss(&summary(Source::Stdout, "loss=0.8 best_loss=inf")).is_none());
}

#[test]
fn many_names_do_not_push_out_results() {
    let settings = (0..1_000).map(|n| format!("option{n}=1\n"));
    let classes = (0..1_000).map(|n| format!("acc_{n}=0.5\n"));
    let mut log: String = settings.collect();
    log.push_str("own=1\nown=2\n");
    log.extend(classes);
    let metrics = summary(Source::Stdout, &(log + "test_acc=0.9"));
    assert_eq!(metrics.len(), METRICS_MAX);
    assert_eq!(metrics[0].name, "own");
    assert_eq!(metrics[METRICS_MAX - 1].name, "test_acc");
}

#[test]
fn the_first_batches_of_a_keras_epoch_are_not_its_best_value() {
    let log = "\u{1b}[1m 1/13\u{1b}[0m \u{1b}[32m━\u{1b}[0m \u{1b}[1m0s\u{1b}[0m 12ms/step - accuracy: 1.0000\u{8}\u{8}\r\
               \u{1b}[1m13/13\u{1b}[0m \u{1b}[32m━\u{1b}[0m \u{1b}[1m0s\u{1b}[0m 8ms/step - accuracy: 0.8533";
    assert_eq!(
        range(&summary(Source::Stdout, log)[0]),
        Some((0.8533, 0.8533))
    );
}

#[test]
fn the_best_value_is_over_all_attempts_and_the_last_from_the_latest() {
    let job = job(&["loss=0.9 acc=0.7\nloss=0.1", "loss=0.5\nloss=0.4", ""]);
    let score = Score::of(&job, "loss", true).unwrap();
    assert_eq!((score.best, score.last), (0.1, 0.4));
    assert_eq!(Score::of(&job, "acc", false).unwrap().last, 0.7);
}

#[test]
fn a_diverged_job_ranks_last_and_equals_itself() {
    let diverged = job(&["loss=0.1 acc=0.9\nloss=nan"]);
    assert_eq!(diverged, diverged.clone());
    let recovered = job(&["loss=nan\nloss=0.5 acc=0.2 grad_norm=inf"]);
    for (name, is_least) in [("loss", true), ("loss", false), ("acc", false)] {
        let score = |job| Score::of(job, name, is_least).unwrap();
        assert!(score(&recovered).rank(&score(&diverged)).is_lt(), "{name}");
    }
    assert!(
        Score::of(&job(&["loss=nan"]), "loss", true)
            .unwrap()
            .best
            .is_nan()
    );
    let json = crate::text::json::to_json(&metrics(&diverged)[0]);
    assert_eq!(json["last"], "NaN");
}

#[test]
fn a_name_is_found_in_another_spelling_unless_it_is_ambiguous() {
    let names = ["Loss/train", "lm_loss", "val_acc", "test_acc"].map(str::to_owned);
    assert_eq!(resolve("loss/train", &names).unwrap(), "Loss/train");
    assert_eq!(resolve("loss", &names).unwrap(), "lm_loss");
    assert_eq!(resolve("acc", &names), None);
}

#[test]
fn arbitrary_text_is_parsed_without_a_panic() {
    let parts = [
        "loss", "=", ":", " ", "'", "\"", "(", "[", "{", "}", "|", "1", ".", "é", "\u{1b}",
        "tensor", "epoch", "%", "/", "  ", "]", "it/s", "\t",
    ];
    let (mut state, mut parser) = (1_usize, Parser::new(Source::MetricsFile));
    for _ in 0..5_000 {
        let next = |_| {
            state = state.wrapping_mul(1_103_515_245).wrapping_add(12_345);
            parts[(state >> 16) % parts.len()]
        };
        let line: String = (0..12).map(next).collect();
        for reading in [Parser::default().line(&line), parser.line(&line)].concat() {
            assert!(reading.name.is_ascii(), "{line}");
        }
    }
}

#[test]
fn numbers_keep_the_digits_that_matter() {
    for (value, text) in [
        (0.0, "0"),
        (100.0, "100"),
        (94.7123, "94.7123"),
        (0.1 + 0.2, "0.3"),
        (0.000_012_34, "1.234e-5"),
        (f64::NAN, "NaN"),
        (f64::INFINITY, "inf"),
    ] {
        assert_eq!(short(value), text);
    }
}

#[test]
fn boosting_rounds_and_tables_are_read() {
    let logs = [
        (
            "[2]\ttrain-logloss:0.33\teval-logloss:0.44",
            "train-logloss=0.33 eval-logloss=0.44",
        ),
        (
            "[2]\ttrain-rmse:0.5+0.01\ttest-error:0",
            "train-rmse=0.5 test-error=0",
        ),
        (
            "[10]\ttraining's l2: 0.2\tvalid_1's l2: 0.3\n[20]\tcv_agg's valid auc: 0.9 + 0.01",
            "training_l2=0.2 valid_1_l2=0.3 cv_agg_valid_auc=0.9",
        ),
        (
            "100:\tlearn: 0.16\ttest: 0.15\tbest: 0.14 (90)\ttotal: 3.7s\tremaining: 33s",
            "learn=0.16 test=0.15",
        ),
        ("12: 0.5, 0.6 avg loss, 0.001 rate", "loss=0.6"),
        ("[0]  step: 3  loss: 0.5  seed: 1", "step=3 loss=0.5"),
        (
            "step 10 | loss 7.7 | lr 6e-06 | grad_norm 1.04 | mfu 0.4 | dt 1.5 ms\niter 2: loss 7.5, grad norm 2.5, took 3.5",
            "step=10 loss=7.5 lr=0.000006 grad_norm=2.5 mfu=0.4 iter=2",
        ),
        (
            "      Epoch    GPU_mem   box_loss   cls_loss  Instances       Size\n\
             \x20     21/55      9.95G       1.25        nan         12        640: 100%|███| 787/787 [09:07<00:00,  1.44it/s]\n\
             \x20    Class     Images  Instances      Box(P          R      mAP50  mAP50-95): 100%|███| 66/66 [00:34<00:00,  1.90it/s]\n\
             \x20      all       1049       1186      0.929      0.872      0.933      0.543\n\
             \x20      cat        100        100      0.999      0.999      0.999      0.999",
            "epoch=21 box_loss=1.25 cls_loss=NaN val_mAP50=0.933 val_mAP50-95=0.543",
        ),
        (
            "epoch     train_loss  valid_loss  error_rate  time    \n0         0.57        1.09        0.25        00:23\n\
             Better model found at the end.\n1         0.37        0.99        0.20        00:22\n7 1 2 3 4\n0 0.1 0.1 0.1 0.1",
            "epoch=1 train_loss=0.37 valid_loss=0.99 error_rate=0.2",
        ),
        (
            "| Step | Training Loss |\n|---|---|\n| 10 | 0.5 |",
            "step=10 training_loss=0.5",
        ),
        ("epoch,loss\n1,0.5", "epoch=1 loss=0.5"),
        ("epoch loss is high\n1 0.5 0.5 0.5", ""),
        (
            "| rollout/        |       |\n|    ep_rew_mean  | 288   |\n| time/           |       |\n|    fps          | 1151  |\n\
             | train/          |       |\n|    approx_kl    | 0.01  |\n|    value_loss   | 4.5   |\n-------\n| batch_size | 32 |",
            "rollout/ep_rew_mean=288 train/approx_kl=0.01 train/value_loss=4.5",
        ),
    ];
    check(Source::Stdout, &logs);
}

#[test]
fn every_number_in_a_file_of_metrics_counts() {
    let line = r#"{"mAP50(B)": 0.5, "val": {"loss": 2, "by class": {"a": 3}}, "5-shot": 0.25, "acc,none": 1, "note": "x: 1 y"}"#;
    let expected = "mAP50(B)=0.5 val/loss=2 val/by_class/a=3 5-shot=0.25 acc,none=1";
    check(Source::MetricsFile, &[(line, expected)]);
}

#[test]
fn a_loss_that_diverges_on_another_node_counts_and_a_placeholder_does_not() {
    for (log, has_diverged) in [("loss=0.3\nloss=nan", true), ("loss=nan", false)] {
        let mut gang = job(&["loss=0.1"]);
        gang.attempts[0]
            .nodes
            .append(&mut job(&[log]).attempts[0].nodes);
        assert_eq!(
            Score::of(&gang, "loss", true).unwrap().has_diverged,
            has_diverged
        );
    }
}
