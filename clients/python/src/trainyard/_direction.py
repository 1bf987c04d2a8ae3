"""Derives from the whole words of a metric's name whether lower or higher values are better.

The rule and its words are those of the command, in `shared/src/job/log_metrics/direction.rs`, which explains them. A test compares both.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Sequence

LOWER = """
    loss losses logloss mlogloss crossentropy xent bce nll perplexity ppl bpc bpb err error errors merror mae mse rmse nrmse msle rmsle
    mape smape wer cer eer ter der fid fvd lpips ece brier crps fpr fnr epe mpjpe chamfer hausdorff deviance regret time runtime latency
    elapsed
""".split()
HIGHER = """
    acc accuracy accuracies auc auroc aucpr auprc f1 fscore precision recall sensitivity specificity tpr r2 mcc kappa bleu sacrebleu
    rouge rougel rougelsum chrf meteor cider psnr ssim iou miou dice ndcg mrr reward rewards rew success elbo likelihood pearson
    spearman spearmanr throughput fps mfu
""".split()
WEAK_LOWER = "l1 l2 ce kl kld cost".split()
WEAK_HIGHER = "score top1 top5 map ap return returns fitness pass win match em correlation corr speed".split()
MODIFIERS = "std stddev var gap diff delta drop decrease reduction improvement gain free survival scale weight inv inverse".split()
LINKS = "to per at vs".split()
SECONDS = "s sec second".split()
OF_A_CLASS = "loss acc accuracy f1 precision recall reward score".split()


def normalized(name: str) -> str:
    """Returns the name in lower case, with `_` between its words: `Train/valLoss` becomes `train_val_loss`."""
    return re.sub("(?<=[a-z]{2})(?=[A-Z])|(?<=[A-Z0-9])(?=[A-Z][a-z]{2})|[^A-Za-z0-9]", "_", name).lower()


def is_among(word: str, known: Sequence[str]) -> bool:
    """Whether the word is known, also with a number at its end."""
    stem = word.rstrip("0123456789")
    return word in known or len(stem) > 1 and stem in known


def is_lower_better(name: str) -> bool | None:
    """Returns None if the name does not tell."""
    words = [word for word in normalized(name).split("_") if word]
    subject = list(itertools.takewhile(lambda word: word not in LINKS, words))
    rate = (False, False) if words[-2:-1] == ["per"] and words[-1] in SECONDS else None
    is_least, is_doubtful = of_words(subject) or rate or of_words(words) or (False, True)
    return None if is_doubtful else is_least


def of_words(words: list[str]) -> tuple[bool, bool] | None:
    """Returns whether lower is better, and whether other words make that doubtful. Returns None if no word has a direction."""

    def last(known: Sequence[str]) -> int:
        return max((at for at, word in enumerate(words) if is_among(word, known)), default=-1)

    lower, higher = last(LOWER), last(HIGHER)
    if max(lower, higher) < 0:
        lower, higher = last(WEAK_LOWER), last(WEAK_HIGHER)
    if (at := max(lower, higher)) < 0:
        return None
    before, word = words[:at], words[at]
    is_least = lower > higher or "loss" in before and not word.startswith("acc")
    is_negated = "neg" in before or "negative" in before
    may_be_class = is_negated and word in OF_A_CLASS and "log" not in before
    is_doubtful = lower >= 0 and not is_least or may_be_class or any(other in MODIFIERS for other in words)
    return is_least != (is_negated and not may_be_class), is_doubtful
