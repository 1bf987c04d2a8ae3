//! Derives from the whole words of a metric's name whether lower or higher values are better. Pure.
//!
//! The Python package has the same rule. Tests of both read `tests/data/metric-directions.txt`, and
//! one compares the lists of words.

use super::names::{is_among, is_word_among, normalized};

const LOWER: &str = "loss losses logloss mlogloss crossentropy xent bce nll perplexity ppl bpc bpb err error errors merror mae mse rmse \
                     nrmse msle rmsle mape smape wer cer eer ter der fid fvd lpips ece brier crps fpr fnr epe mpjpe chamfer hausdorff \
                     deviance regret time runtime latency elapsed";
const HIGHER: &str = "acc accuracy accuracies auc auroc aucpr auprc f1 fscore precision recall sensitivity specificity tpr r2 mcc kappa \
                      bleu sacrebleu rouge rougel rougelsum chrf meteor cider psnr ssim iou miou dice ndcg mrr reward rewards rew \
                      success elbo likelihood pearson spearman spearmanr throughput fps mfu";
/// Words that decide only in a name without any of those above.
const WEAK_LOWER: &str = "l1 l2 ce kl kld cost";
const WEAK_HIGHER: &str =
    "score top1 top5 map ap return returns fitness pass win match em correlation corr speed";
/// Words that can reverse or remove the meaning of the others, as in `accuracy_drop` and
/// `reward_std`.
const MODIFIERS: &str = "std stddev var gap diff delta drop decrease reduction improvement gain free survival scale weight inv inverse";
/// Words that end the subject of a name, as in `time_to_accuracy`.
const LINKS: &str = "to per at vs";
const SECONDS: &str = "s sec second";
/// Words before which `neg` may also mean the negative class or the negative pairs.
const OF_A_CLASS: &str = "loss acc accuracy f1 precision recall reward score";

/// Which values of a metric are better.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Direction {
    /// Lower values are better.
    pub is_least: bool,
}

impl Direction {
    /// The direction that the user has `chosen`, or else that of the name. `None`: the name does
    /// not tell, so the user must be asked.
    #[must_use]
    pub fn of(name: &str, chosen: Option<bool>) -> Option<Self> {
        if let Some(is_least) = chosen {
            return Some(Self { is_least });
        }
        let name = normalized(name);
        let words: Vec<&str> = name.split('_').filter(|word| !word.is_empty()).collect();
        let subject = words.split(|word| is_among(word, LINKS)).next();
        let is_rate = matches!(words[..], [.., "per", unit] if is_among(unit, SECONDS));
        let (is_least, is_doubtful) = of_words(subject.unwrap_or_default())
            .or(is_rate.then_some((false, false)))
            .or_else(|| of_words(&words))?;
        (!is_doubtful).then_some(Self { is_least })
    }

    /// `lowest` or `highest`.
    #[must_use]
    pub fn word(self) -> &'static str {
        if self.is_least { "lowest" } else { "highest" }
    }
}

/// Whether lower is better, and whether other words make that doubtful. `None`: no word has a
/// direction.
fn of_words(words: &[&str]) -> Option<(bool, bool)> {
    let last = |list| words.iter().rposition(|word| is_word_among(word, list));
    let (lower, higher) = match (last(LOWER), last(HIGHER)) {
        (None, None) => (last(WEAK_LOWER), last(WEAK_HIGHER)),
        found => found,
    };
    let at = lower.max(higher)?;
    let (before, word) = (words.get(..at)?, *words.get(at)?);
    // `loss_dice` is a loss, like `dice_loss`.
    let is_loss = before.contains(&"loss") && !word.starts_with("acc");
    let is_least = lower > higher || is_loss;
    let is_negated = before.iter().any(|word| is_among(word, "neg negative"));
    let may_be_class = is_negated && is_among(word, OF_A_CLASS) && !before.contains(&"log");
    let is_modified = words.iter().any(|word| is_among(word, MODIFIERS));
    let is_doubtful = lower.is_some() && !is_least || may_be_class || is_modified;
    Some((is_least != (is_negated && !may_be_class), is_doubtful))
}
