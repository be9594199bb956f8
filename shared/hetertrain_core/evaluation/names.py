"""What a metric's name says about it."""

import re
from functools import lru_cache
from typing import Literal

from hetertrain_core.evaluation import directions

Direction = Literal["min", "max"]
SCORE_WORDS = frozenset({"accuracy", "acc", "auc", "f1", "precision", "recall", "r2"})
_INVERTING_WORDS = frozenset({"neg", "negative", "negated", "minus", "inv", "inverse"})
_MAP = r"map\d*|ap\d+|ap[sml]?$|mean average precision"
_IOU = r"(m|mean)?iou|jaccard"
_RECALL = r"mar\d*|ar\d+|ar[sml]?$"
_OTHER = (
    r"acc(uracy)?|auc|f1|r2|psnr|ssim|corr\w*|pearson|spearman|kappa|mcc|cos\w*|\w*likelihood"
    r"|reward|delta|diff\w*|change|gain|threshold|generali[sz]ed|distance|complete"
)
"""Beside one of these words, a map is an image, and an IoU is no share of pixels."""
_NEGATION = re.compile(
    r"((val|valid|validation|test|eval|train|mean) )*(neg|negative|negated|minus) "
    r"(?!log ?lik|predictive)"
)
_NOUNS = re.compile(r"(?: (?:score|index|coef\w*|correlation|similarity))*")
"""What may follow a score without changing it, as in ``f1_score``."""
_NO_MEAN = re.compile(
    r"(?:^|[_/.])(?:auc|auroc|auprc|r2|average_precision|quantile|percentile|[pq](?:50|75|9\d+))"
    r"(?:$|[_/.])(?!loss)",
    re.IGNORECASE,
)


@lru_cache(maxsize=1024)
def direction_of(name: str) -> Direction | None:
    """Return "min" for a known error, "max" for a known score, and None for any other name.

    A name may also say where and of what it was measured, as ``val/iou_car`` does. It is not known
    if it has both an error and a score, or a word that makes another quantity of the metric, as
    ``accuracy_drop`` has. An error after ``neg_`` is a score, as in scikit-learn.
    """
    if re.search(r"^\d+ ?/|(^|[/_ (])((1|100)(\.0)? ?)?-(?! )|\b(1|100) - ", name):
        return None  # It is a formula, such as 1-auc.
    text = _terms_of(name)
    if negation := _NEGATION.match(text):
        return "max" if _direction_in(text[negation.end() :]) == "min" else None
    return _direction_in(text)


def sign_of(name: str) -> int:
    """Return the sign of a metric's usual values: 1 for an error, -1 for a negated one, else 0."""
    direction = direction_of(name)
    is_negated = direction == "max" and _NEGATION.match(_terms_of(name))
    return -1 if is_negated else int(direction == "min")


def _terms_of(name: str) -> str:
    """Return a name's words, with those kept whole whose capitals begin no word, as mIoU."""
    text = re.sub(r"IoU|(?<![a-z])[mns](?=[A-Z]{2}|IoU)", _capitals, name)
    text = re.sub(r"(?<=[A-Z\d])(?=[A-Z][a-z]{2})", " ", text)
    return _spaced(text.replace("@", " at ").replace("²", "2").replace("R^2", "r2"))


def _capitals(found: re.Match[str]) -> str:
    return found[0].upper()


def _direction_in(text: str) -> Direction | None:
    # The metric in ``recall_at_fpr_1`` is the recall, and the rest is its condition.
    text, _, condition = re.sub(_any_of(directions.SUBJECTS), "_", text).partition(" at ")
    text += " at" * bool(condition)
    found: set[Direction] = set()
    marked, end = "", 0
    for start, stop, direction in _metrics_in(text):
        if start >= end:
            found.add(direction)
            marked += f"{text[end:start]}#"
            nouns = _NOUNS.match(text, stop) if direction == "max" else None
            end = nouns.end() if nouns else stop
    marked += text[end:]
    condition = re.sub(r"thresh\w*", "", condition)
    is_changed = (
        re.search(_any_of(directions.CHANGES), f"{marked} {condition}")
        or re.search(_any_of(directions.AFTER), marked.partition("#")[2])
        or re.search(f"{_any_of(directions.BEFORE)} #", marked)
        or ("min" in found and re.search(r"\bnegative\b", marked))
    )
    return found.pop() if len(found) == 1 and not is_changed else None


def _metrics_in(text: str) -> list[tuple[int, int, Direction]]:
    """Find the known metrics from left to right, and the longest first at each place."""
    lists: dict[Direction, tuple[str, ...]] = {"min": directions.ERRORS, "max": directions.SCORES}
    found = [
        (*match.span(), direction)
        for direction, patterns in lists.items()
        for pattern in patterns
        for match in re.finditer(rf"\b(?:{pattern})\d*\b", text)
    ]
    return sorted(found, key=lambda each: (each[0], -each[1]))


def _any_of(patterns: tuple[str, ...]) -> str:
    return rf"\b(?:{'|'.join(patterns)})\b"


def words(name: str) -> set[str]:
    """Split a name at punctuation, and where a capital follows a small letter."""
    return set(_spaced(name).split())


def _spaced(name: str) -> str:
    return " ".join(re.findall(r"[a-z0-9]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()))


def _has_error(name: str) -> bool:
    return any(direction == "min" for _, _, direction in _metrics_in(_terms_of(name)))


def _is_negated(name: str) -> bool:
    return name.startswith(("-", "1-", "1 -")) or bool(words(name) & _INVERTING_WORDS)


def has_no_mean(name: str) -> bool:
    """Tell whether a metric's mean over reports is not its value on all the data, as for an AUC."""
    return _NO_MEAN.search(name) is not None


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
    return has and not (has_other or _has_error(name) or _is_negated(name))
