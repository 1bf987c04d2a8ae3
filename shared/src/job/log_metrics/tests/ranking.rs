//! Which values count as the best, and how jobs are ordered by them.

use super::*;

#[test]
fn the_direction_comes_from_whole_words() {
    let lines = include_str!("../../../../../tests/data/metric-directions.txt").lines();
    let mut wrong = Vec::new();
    for (expected, names) in lines.skip(1).filter_map(|line| line.split_once(' ')) {
        wrong.extend(names.split(' ').filter(|name| {
            let direction = Direction::of(name, None);
            direction.map_or("unknown", Direction::word) != expected
        }));
    }
    assert_eq!(wrong, [""; 0]);
    let chosen = Direction::of("own", Some(true));
    assert!(chosen.unwrap().is_least);
}

#[test]
fn only_finished_passes_have_best_values() {
    let bar = |label: &str, name: &str, frames: &[(u32, f64)]| -> String {
        let frame = |(n, value): &(u32, f64)| {
            format!("{label}{n:4}%|## | {n}/100 [00:01<00:09, 9.9it/s, {name}={value}]\r")
        };
        frames.iter().map(frame).collect()
    };
    let whole = [(1, 0.99), (50, 0.7), (100, 0.6)];
    let (last, all) = (Some((0.6, 0.6)), Some((0.6, 0.99)));
    let logs = [
        (bar("val:", "acc", &whole), last),
        (bar("", "val_acc", &whole), last),
        (bar("Epoch 3:", "acc", &whole), last),
        (bar("", "acc", &whole) + &bar("", "acc", &whole[..2]), last),
        (bar("", "acc", &whole[..2]), None),
        // With `leave=False`, the last frame is missing.
        (bar("", "acc", &[(1, 0.99), (96, 0.6), (1, 0.98)]), last),
        (bar("Epochs:", "acc", &whole), all),
        (bar("Epoch 3:", "v_num=0, val_acc", &whole), all),
        (
            "Test: [1/40] acc: 0.99\nTest: [40/40] acc: 0.6".into(),
            last,
        ),
        (
            "Test: [ 0/40] acc: 0.99\nTest: [20/40] acc: 0.7\nTest: [30/40] acc: 0.6".into(),
            last,
        ),
        (
            "Test: [ 0/40] acc: 0.99\nTest: [39/40] acc: 0.7\nTest acc: 0.6".into(),
            last,
        ),
        (
            "Test: [ 0/9]  Acc@1:  0.99 ( 0.99)\nTest: [ 9/9]  Acc@1:  0.95 ( 0.6)".into(),
            last,
        ),
        (
            "Epoch: [0][  10/500] Acc 0.99 (0.99)\nEpoch: [0][ 490/500] Acc 0.9 (0.6)".into(),
            last,
        ),
        (
            "Epoch [1/5], Step [1/60], Acc: 0.99\nEpoch [1/5], Step [60/60], Acc: 0.6".into(),
            last,
        ),
        (
            "Train Epoch: 1 [64/640 (10%)] Acc: 0.99\nTrain Epoch: 1 [640/640 (100%)] Acc: 0.6"
                .into(),
            last,
        ),
        (
            "eval batch 1/40 acc=0.99\neval batch 40/40 acc=0.6".into(),
            last,
        ),
        (
            "Epoch  acc\n1/9  0.99: 3% ━ 3/90 8it/s\n1/9  0.6: 100% ━ 90/90 8it/s".into(),
            last,
        ),
        ("Epoch [1/5] acc: 0.99\nEpoch [2/5] acc: 0.6".into(), all),
        ("step 100/900 acc=0.99\nstep 200/900 acc=0.6".into(), all),
        (
            "[1/9] loss=1.5 val_acc=0.99\n[2/9] loss=1.5 val_acc=0.6".into(),
            all,
        ),
        (
            "Test set: acc: 0.99 [99/100]\nTest set: acc: 0.6 [60/100]".into(),
            all,
        ),
        (
            "[11/24 17:17:38 d2]: iter: 19 acc: 0.99\n[11/24 17:17:39 d2]: iter: 39 acc: 0.6"
                .into(),
            all,
        ),
    ];
    let wrong = logs.iter().filter_map(|(log, expected)| {
        let metrics = summary(Source::Stderr, log);
        let found = metrics
            .iter()
            .find(|metric| metric.name.contains("acc"))
            .map(range);
        (found != Some(*expected)).then(|| format!("{log:?}: {found:?}\n"))
    });
    assert_eq!(wrong.collect::<String>(), "");
}

#[test]
fn a_job_without_a_finished_pass_ranks_after_the_others() {
    let score = |log| Score::of(&job(&[log]), "test_acc", false).unwrap();
    let (unfinished, finished) = (
        score("Test: [1/40] acc=1.0"),
        score("Test: [40/40] acc=0.5"),
    );
    assert!(unfinished.is_unfinished && finished.rank(&unfinished).is_lt());
    assert!(unfinished.rank(&score("test_acc=1.0\nloss=nan")).is_lt());
}

#[test]
fn a_tie_goes_to_the_job_that_succeeded_and_then_to_the_older() {
    let score = |has_succeeded: bool, seconds| {
        let mut job = job(&["loss=0.5"]);
        job.creation_time.get_or_insert_default().seconds = seconds;
        if has_succeeded {
            job.set_execution_state(trainyard_proto::v1::ExecutionState::Succeeded);
        }
        Score::of(&job, "loss", true).unwrap()
    };
    assert!(score(true, 2).rank(&score(false, 1)).is_lt());
    assert!(score(true, 1).rank(&score(true, 2)).is_lt());
}

#[test]
fn a_loss_of_zero_beside_a_nan_gradient_norm_has_diverged() {
    let has_diverged = |log| diverged_loss(&summary(Source::Stdout, log)).is_some();
    assert!(has_diverged(
        "{'loss': 1.9, 'grad_norm': 2.1}\n{'loss': 0.0, 'grad_norm': nan}\n{'train_loss': 0.4}"
    ));
    assert!(has_diverged("{'loss': '0', 'grad_norm': 'inf'}"));
    assert!(has_diverged("loss=0.0\ngrad_norm=nan"));
    assert!(!has_diverged("{'loss': 1.9, 'grad_norm': nan}"));
    assert!(!has_diverged("{'loss': 0.0, 'grad_norm': 0.0}"));
    assert!(!has_diverged("loss=0.0 max_grad_norm=inf"));
    assert!(!has_diverged("loss=1.9 aux_loss=0.0 grad_norm=inf"));
    let recovered = summary(
        Source::Stdout,
        "loss=0.0 grad_norm=nan\nloss=0.5 grad_norm=1.0",
    );
    assert_eq!(range(&recovered[0]), Some((0.5, 0.5)));
}

fn scalars(values: &[(&str, f64)]) -> Summary {
    let mut summary = Summary::default();
    for (tag, value) in values {
        summary.add(Reading::of_scalar(tag, *value).unwrap());
    }
    summary
}

#[test]
fn a_structured_source_replaces_the_printed_values_and_adds_no_twins() {
    let mut printed = scalars(&[
        ("loss", 0.5),
        ("eval_loss", 0.7),
        ("acc", 81.0),
        ("f1", 0.2),
        ("train_loss", 0.9),
    ]);
    let written = [
        ("train/loss", 0.500_04),
        ("eval/loss", 0.7),
        ("acc", 0.81),
        ("train/f1", 0.6),
        ("train/train_loss", 0.9),
    ];
    printed.include(&scalars(&written), |_| String::new());
    let metrics = printed.metrics(true);
    let found: Vec<_> = metrics
        .iter()
        .map(|metric| (metric.name.as_str(), metric.highest))
        .collect();
    let expected = [
        ("loss", 0.500_04),
        ("eval_loss", 0.7),
        ("acc", 0.81),
        ("f1", 0.2),
        ("train_loss", 0.9),
        ("train/f1", 0.6),
    ];
    assert_eq!(found, expected);
    let names: Vec<String> = metrics.into_iter().map(|metric| metric.name).collect();
    assert_eq!(resolve("train/loss", &names).unwrap(), "loss");
    assert_eq!(resolve("eval/loss", &names).unwrap(), "eval_loss");
}

#[test]
fn metrics_that_are_left_out_are_named() {
    let (long, too_long) = ("x".repeat(NAME_MAX), "y".repeat(NAME_MAX + 1));
    let mut all = scalars(&[(&long, 1.0), (&too_long, 1.0)]);
    assert_eq!(all.metrics(true)[0].name, long);
    assert_eq!(all.left_out(true), [too_long]);
    for n in 0..300 {
        all.add(Reading::of_scalar(&format!("own{n}"), 1.0).unwrap());
    }
    assert_eq!(all.left_out(true).len(), 302 - METRICS_MAX);
}

#[test]
fn fail_on_nan_says_when_it_has_no_loss() {
    let warned = |log, phase| {
        let mut job = job(&[log]);
        let spec = job.spec.get_or_insert_default();
        spec.constraints.get_or_insert_default().fail_on_nan = true;
        job.attempts[0].nodes[0]
            .status
            .as_mut()
            .unwrap()
            .set_phase(phase);
        warnings(&job)
    };
    assert_eq!(
        warned("acc=0.5", AttemptNodePhase::Running),
        [no_loss(false)]
    );
    assert!(warned("loss=0.5", AttemptNodePhase::Running).is_empty());
    assert!(warned("", AttemptNodePhase::Preparing).is_empty());
}
