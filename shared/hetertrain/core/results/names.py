"""What a metric's name suggests about it."""

from __future__ import annotations

import re

SCORE_WORDS = frozenset({"accuracy", "acc", "auc", "f1", "precision", "recall", "r2"})
_ERROR_WORD = re.compile(
    r"(.*loss|errors?|err|n?r?msl?e|n?mae|[sw]?mape|medae|nll|b?ce|(cross)?entropy|perplexity|ppl"
    r"|[wc]er|(min)?[af]de|brier|huber|crps)\d*|l[12]"
)
_INVERTING_WORDS = frozenset({"neg", "negative", "negated", "minus", "inv", "inverse"})
_MAP = r"map\d*|ap\d+|ap[sml]?$|mean average precision"
_IOU = r"(m|mean)?iou|jaccard"
_RECALL = r"mar\d*|ar\d+|ar[sml]?$"
_OTHER = (
    r"acc(uracy)?|auc|f1|r2|psnr|ssim|corr\w*|pearson|spearman|kappa|mcc|cos\w*|\w*likelihood"
    r"|reward|delta|diff\w*|change|gain|threshold|generali[sz]ed|distance|complete"
)
"""Beside one of these words, a map is an image, and an IoU is no share of pixels."""


def words(name: str) -> set[str]:
    """Split a name at punctuation, and where a capital follows a small letter."""
    return set(_spaced(name).split())


def _spaced(name: str) -> str:
    return " ".join(re.findall(r"[a-z0-9]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()))


def denotes_error(name: str) -> bool:
    """Tell whether a metric's name suggests that lower is better, as ``val_loss`` or ``MAE``."""
    found = words(name)
    is_inverted = _is_negated(name) or found & SCORE_WORDS
    return not is_inverted and any(_ERROR_WORD.fullmatch(word) for word in found)


def _is_negated(name: str) -> bool:
    return name.startswith(("-", "1-", "1 -")) or bool(words(name) & _INVERTING_WORDS)


def is_placeholder(name: str, value: float) -> bool:
    """Tell whether a value is the -1 that torchmetrics and COCO's tools give without objects."""
    return value == -1 and _denotes(name, f"{_MAP}|{_RECALL}|{_IOU}")


def pooling_function(name: str) -> str:
    """Return the function of ``hetertrain.metrics`` for what seems an mAP or IoU, or else ""."""
    return "mean_average_precision" if _denotes(name, _MAP) else "iou" * _denotes(name, _IOU)


def _denotes(name: str, pattern: str) -> bool:
    # The capitals of mAP and mIoU begin no word.
    texts = _spaced(name), _spaced(name.lower())
    has, has_other = (any(re.search(rf"\b({p})\b", t) for t in texts) for p in (pattern, _OTHER))
    return has and not (has_other or denotes_error(name) or _is_negated(name))
