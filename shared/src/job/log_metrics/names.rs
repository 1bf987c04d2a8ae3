//! Classifies the names under which scripts print numbers. Pure.

/// Longest name of a metric.
pub const NAME_MAX: usize = 128;
/// Names that count a script's progress, the finest first.
pub const COUNTERS: [&str; 5] = ["global_step", "step", "iteration", "iter", "epoch"];

/// Words in the names of results.
const RESULTS: &str = "loss acc accuracy perplexity ppl mae mse rmse mape auc auroc bleu rouge rougel wer cer nll bpc bpb fid psnr ssim \
                       miou dice recall reward ndcg mrr elbo crossentropy f1 r2 top1 top5 logloss mlogloss merror aucpr auprc rmsle smape \
                       lpips chrf rew";
/// Words that name a result only if the value has a fraction: `precision=16` and `error: 404` are
/// not results.
const AMBIGUOUS_RESULTS: &str = "error err precision score map iou return objective metric";
/// Words in the names of settings and identifiers.
const SETTINGS: &str = "alpha batch beta bs code coef coeff count cuda decay depth device devices dim dropout epochs eps epsilon errno \
                        every exitcode factor freq gamma gpu gpus heads hidden id interval iters lambda layers len length limit max \
                        momentum n nodes num number param parameters params patience pid port rank ratio scale seed size smoothing \
                        status steps temperature threads threshold warmup wd weight width worker workers world";
/// Words in the names of times and rates.
const TIMINGS: &str = "duration elapsed eta fps ms remaining runtime sec second seconds secs speed throughput time timestamp took";
/// Words that say which data a result is about.
pub(super) const HELD_OUT: &str = "val valid validation dev test eval";
/// What transformers puts before the names that it prints when it writes them to an event file.
pub(super) const TRAINING_TAG: &str = "train/";

/// What a name suggests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    Result,
    Counter,
    /// A setting at the start of a log, and a schedule beside a loss.
    LearningRate,
    Setting,
    Timing,
    /// A version, a log level or a placeholder.
    Noise,
    Unknown,
}

/// Whether a list of words that are separated by spaces has this word.
pub(super) fn is_among(word: &str, list: &str) -> bool {
    let bytes = list.as_bytes();
    let is_edge = |at: Option<usize>| at.and_then(|at| bytes.get(at)).is_none_or(|it| *it == b' ');
    let is_whole = |at: usize| is_edge(at.checked_sub(1)) && is_edge(Some(at + word.len()));
    !word.is_empty() && list.match_indices(word).any(|(at, _)| is_whole(at))
}

/// The name in lower case, with `_` between its words: `Train/valLoss` becomes `train_val_loss`.
pub(super) fn normalized(name: &str) -> String {
    let mut text = String::with_capacity(name.len());
    let mut lower_run = 0;
    let mut previous = ' ';
    for (at, c) in name.char_indices() {
        // One letter is not a word, as in `mAP` and `GPUs`.
        let starts_word = || {
            let next = name.as_bytes().get(at + 1..at + 3);
            (previous.is_ascii_uppercase() || previous.is_ascii_digit())
                && next.is_some_and(|next| next.iter().all(u8::is_ascii_lowercase))
        };
        if c.is_ascii_uppercase() && (lower_run > 1 || starts_word()) {
            text.push('_');
        }
        previous = c;
        lower_run = (lower_run + 1) * usize::from(c.is_ascii_lowercase());
        text.push(if c.is_ascii_alphanumeric() {
            c.to_ascii_lowercase()
        } else {
            '_'
        });
    }
    text
}

/// As [`is_among`], also for a word with a number at its end, such as `acc1`.
pub(super) fn is_word_among(word: &str, list: &str) -> bool {
    let stem = word.trim_end_matches(|c: char| c.is_ascii_digit());
    is_among(word, list) || stem.len() < word.len() && stem.len() > 1 && is_among(stem, list)
}

pub(super) fn has_word(normalized: &str, list: &str) -> bool {
    normalized.split('_').any(|word| is_word_among(word, list))
}

/// `has_fraction`: the value was not printed as an integer.
pub(super) fn classify(name: &str, has_fraction: bool) -> Class {
    let name = normalized(name);
    let has = |list| has_word(&name, list);
    if COUNTERS.contains(&name.as_str()) {
        Class::Counter
    } else if has("version") || is_among(&name, "v_num hp_metric info debug warning python torch") {
        Class::Noise
    } else if has(TIMINGS) || name.ends_with("_s") {
        Class::Timing
    } else if has("lr") || name.ends_with("learning_rate") {
        Class::LearningRate
    } else if has("acc") && has("grad gradient") {
        // Gradient accumulation.
        Class::Setting
    } else if has(RESULTS) || has_fraction && has(AMBIGUOUS_RESULTS) {
        if has("weight scale coef coeff factor lambda threshold every interval steps param target")
        {
            Class::Setting
        } else {
            Class::Result
        }
    } else if has(SETTINGS) || has(AMBIGUOUS_RESULTS) && !has("score objective return metric") {
        Class::Setting
    } else {
        Class::Unknown
    }
}

/// Whether the name is that of a current loss. The best loss so far starts as infinity.
#[must_use]
pub fn is_loss(name: &str) -> bool {
    let words = normalized(name);
    has_word(&words, "loss logloss mlogloss")
        && !has_word(&words, "best min lowest prev previous")
        && classify(name, true) == Class::Result
}

/// Whether a loss is the one that the optimiser minimises.
#[must_use]
pub fn is_training_loss(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let mut words = name.split(|c: char| !c.is_ascii_alphanumeric());
    words.all(|word| is_among(word, "loss train training total avg mean running lm"))
}

/// Whether a loss is neither the training loss nor that of an evaluation.
#[must_use]
pub fn is_auxiliary_loss(name: &str) -> bool {
    !is_training_loss(name) && !has_word(&normalized(name), HELD_OUT)
}

/// Whether the name is that of the gradients' norm.
pub(super) fn is_gradient_norm(name: &str) -> bool {
    let words = normalized(name);
    has_word(&words, "gnorm gradnorm")
        || has_word(&words, "grad gradient") && has_word(&words, "norm") && !has_word(&words, "max")
}

/// Sort key that puts first the metrics by which users compare jobs: losses, other results, the
/// rest, learning rates, counters.
#[must_use]
pub fn relevance(name: &str) -> u8 {
    match classify(name, true) {
        Class::Result if is_loss(name) => 0,
        Class::Result => 1,
        Class::Unknown => 2,
        Class::LearningRate | Class::Setting | Class::Timing | Class::Noise => 3,
        Class::Counter => 4,
    }
}

/// The item whose name is `wanted`, or the same name in another spelling: `Val/Loss` for
/// `val_loss`, or `loss` for `train/loss`.
pub(super) fn find<'a, T>(wanted: &str, items: &'a [T], name: fn(&T) -> &str) -> Option<&'a T> {
    let named = |wanted: &str| items.iter().find(|item| name(item) == wanted);
    let same = named(wanted).or_else(|| named(wanted.strip_prefix(TRAINING_TAG)?));
    same.or_else(|| {
        let plain = normalized(wanted);
        let is_same = |name: &str| name.eq_ignore_ascii_case(wanted) || normalized(name) == plain;
        items.iter().find(|item| is_same(name(item)))
    })
}

/// The name that a user means by `wanted`: the same name, the same in another spelling, or the only
/// name that ends with it.
#[must_use]
pub fn resolve<'a>(wanted: &str, names: &'a [String]) -> Option<&'a String> {
    let suffix = format!("_{}", normalized(wanted));
    let mut longer = names.iter().filter(|it| normalized(it).ends_with(&suffix));
    find(wanted, names, String::as_str)
        .or_else(|| longer.next().filter(|_| longer.next().is_none()))
}
