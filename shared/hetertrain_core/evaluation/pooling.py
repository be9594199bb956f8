"""Statistics from which a metric over many nodes' examples follows, without those examples.

RMSE, R², F1 and IoU are functions of sums. AUC and quantiles depend on ranks: a node sorts its
scores, cuts them into groups, and sends each group's median. The groups' sizes follow from the
count. So the error is bounded in rank, whatever the scores' scale and offset. ``average_precision``
does the like for mAP. ``Statistic`` and ``Kind`` give the bytes.
"""

import struct
from abc import ABC, abstractmethod
from bisect import bisect
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from math import inf, isclose, isnan, nan, sqrt

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.evaluation import average_precision

Floats = NDArray[np.float64]
COUNT_MAX, MAGNITUDE_MAX = (1 << 31) - 1, 1e100
"""Of one node's examples and of their values, so that no sum over a fleet overflows."""
COLUMNS_MAX, CLASSES_MAX = 64, 256
TAIL_MIN = 1e-4
"""A quantile's level is at least this far from 0 and 1."""
AUC_GROUPS = 200
"""For each class. The AUC is off by at most twice its inverse."""
LABEL_GROUPS, AUC_LABELS_MAX = 400, 64
"""The labels of an AUC share so many groups of each class."""
TAIL_STEP, GROUP_SHARE_MAX = 0.025, 0.01
"""A quantile's group holds this share of the examples beyond it, or of those beyond the level if
these are more; and at most the second share of all."""
PIXELS_BYTES = 5
"""The size of a count of pixels. Four bytes would hold only 2,000 frames in full HD."""
MAP_SLACK = 0.05
"""A node's own mAP is at most this far from that of the table that it sends."""
_HEAD = struct.Struct("<BId")
_LABEL_HEAD = struct.Struct("<II")
_NOBODY = -1


class Kind(IntEnum):
    """A metric that can be pooled, with the argument and the numbers of its ``Statistic``."""

    RMSE = 1
    """RMSE. The argument is 0, and one float64 is the sum of the examples' mean squared errors."""
    R2 = 2
    """R². The argument is the number of columns, up to 64. Each has three float64: the targets'
    mean, the sum of their squared deviations from it, and the sum of squared errors."""
    F1 = 3
    """Binary F1. The argument is 0, and two uint32 are the true positives, and the false positives
    plus false negatives."""
    MACRO_F1 = 4
    """Macro F1. It has the same two numbers for each class from 0, up to 256 classes."""
    AUC = 5
    """AUC. The argument is the count of positives. The negatives' scores precede the positives',
    each with the edges 0, 1/200, … 1."""
    QUANTILE = 6
    """A quantile. The argument is the level q, and the numbers are scores. From 0, each edge e is
    followed by e + min(0.025 × max(e, min(q, 1 - q)), 0.01), and the last is 1. If q ≥ 0.5, each is
    replaced by 1 - e."""
    IOU = 7
    """IoU, whose examples are frames. The argument is 0 for the mean over up to 256 classes from 0,
    and 1 for class 1 alone. Each class has two uint40: its intersection, and the rest of its
    union."""
    MAP = 8
    """mAP, whose examples are frames. The argument is the IoU threshold, or 0 for 0.5, 0.55, …
    0.95. A table of up to 2,048 rows of uint32 follows as raw DEFLATE, by column, and within a
    column by byte from the lowest. Each class has a row with only its objects, and then a row for
    each group of detections, by falling score. The columns are the increase of the class; the
    number of float32 values by which the group's lowest score is below the previous group's, or
    below the bits 0x7FFFFFFF; the objects; the detections; the hits at each threshold; and the
    detections in crowds at each. The last two are changes d from the previous threshold, beginning
    from the detections and from 0, and are written as 2d - 1 if d > 0, and else as -2d."""
    LABEL_F1 = 9
    """The mean F1 of several labels. The argument is their number, from 2 to 256, and each has the
    two numbers of a binary F1. The count is that of all labels' known targets together."""
    LABEL_AUC = 10
    """The mean AUC of several labels. The argument is their number n, from 2 to 64. Each has its
    examples and its positives as uint32, and then float32 scores as for an AUC, with 400 // n
    groups of each class in place of 200."""


COUNTED = frozenset({Kind.F1, Kind.MACRO_F1, Kind.LABEL_F1})
"""The kinds whose numbers count examples."""


@dataclass(frozen=True, slots=True)
class Statistic:
    """What one node knows of one metric.

    Its bytes are little-endian: the ``Kind`` as uint8, the count of examples as uint32 (1 to 2^31 -
    1), an argument as float64, and then numbers. The metric's value in the result must fit it, and
    is NaN where one node's examples do not define it.

    Scores are all float32 or all float64, and at most 1e100 in magnitude. A node sorts its n
    scores, and cuts them at n times each edge, rounded half to even. For the positives of an AUC,
    it adds the count of negatives before rounding. It sends the lower median of each group that is
    not empty.
    """

    kind: Kind
    count: int
    """Of examples, at least 1."""
    argument: float
    """A quantile's level, the positives of an AUC, the columns of an R², or the labels; else 0."""
    numbers: Floats
    """RMSE: the sum of the examples' mean squared errors. R²: for each column the targets' mean,
    their squared deviations and the squared errors. F1: for each class its true positives and its
    mistakes. Quantile: sorted scores. AUC: those of the negatives, then of the positives. IoU:
    as for F1, in pixels. mAP: the rows of a table of ``average_precision``."""
    sizes: Floats | None = None
    """How many examples each score stands for; None: the numbers are sums."""
    labels: tuple[Statistic, ...] = ()
    """For the AUC of several labels, that of each. Its own count may be 0."""

    @classmethod
    def of_labels(cls, count: int, labels: Sequence[Statistic]) -> Statistic:
        """Join the binary F1 or the AUC of each label of ``count`` examples."""
        numbers = np.concatenate([each.numbers for each in labels])
        if labels[0].kind is Kind.F1:
            return cls(Kind.LABEL_F1, sum(each.count for each in labels), len(labels), numbers)
        sizes = np.concatenate(list(map(sizes_of, labels)))
        return cls(Kind.LABEL_AUC, count, len(labels), numbers, sizes, tuple(labels))

    @property
    def form(self) -> tuple[Kind, float]:
        """Equal for statistics that can be pooled."""
        return self.kind, 0.0 if self.kind is Kind.AUC else self.argument

    @property
    def table(self) -> Floats:
        """The numbers of an mAP, in rows."""
        return self.numbers.reshape(-1, average_precision.width_of(self.argument))

    def to_bytes(self) -> bytes:
        """Encode it; scores, of which it must have one for each example, are thinned out."""
        head = _HEAD.pack(self.kind, self.count, self.argument)
        if self.kind is Kind.MAP:
            room = average_precision.body_bytes_max(self.argument)
            return head + average_precision.encode(self.table, room)
        if self.kind is Kind.IOU:
            digits = self.numbers.astype("<u8").view(np.uint8).reshape(-1, 8)
            return head + digits[:, :PIXELS_BYTES].tobytes()
        if self.kind is Kind.LABEL_AUC:
            return head + b"".join(_label_bytes(each, len(self.labels)) for each in self.labels)
        numbers, dtype = self.numbers, "<u4" if self.kind in COUNTED else "<f8"
        if (sizes := _sizes(self.kind, self.count, self.argument)) is not None:
            numbers = _medians(numbers, sizes)
            with np.errstate(over="ignore"):
                dtype = "<f4" if np.array_equal(numbers.astype("<f4"), numbers) else dtype
        return head + numbers.astype(dtype).tobytes()

    @classmethod
    def from_bytes(cls, content: bytes) -> Statistic:
        """Decode and validate one.

        Raises:
            ValueError: no examples have such statistics.
        """
        _require(len(content) > _HEAD.size, "they are cut short")
        number, count, argument = _HEAD.unpack_from(content)
        kind, body = Kind(number), content[_HEAD.size :]
        _require(0 < count <= COUNT_MAX, "the count is out of range")
        _require(_is_argument(kind, count, argument), "the argument is out of range")
        if kind is Kind.MAP:
            table = average_precision.decode(body, average_precision.width_of(argument))
            return cls(kind, count, argument, table.ravel())
        if kind is Kind.IOU:
            classes, rest = divmod(len(body), 2 * PIXELS_BYTES)
            _require(
                not rest and classes <= (1 if argument else CLASSES_MAX), "the length is wrong"
            )
            digits = np.frombuffer(body, np.uint8).reshape(-1, PIXELS_BYTES)
            return cls(kind, count, argument, digits @ 256.0 ** np.arange(PIXELS_BYTES))
        if kind is Kind.LABEL_AUC:
            return cls.of_labels(count, _labels_in(body, count, int(argument)))
        sizes = _sizes(kind, count, argument)
        dtype = "<u4" if kind in COUNTED else "<f8"
        if sizes is not None and len(body) == 4 * len(sizes):
            dtype = "<f4"
        with np.errstate(invalid="ignore"):
            numbers = np.frombuffer(body, dtype).astype(np.float64)
        found = cls(kind, count, argument, numbers, sizes)
        _require(found._is_possible(), "the numbers are impossible")
        return found

    def _is_possible(self) -> bool:
        numbers, squares_max = self.numbers, 4 * self.count * MAGNITUDE_MAX**2
        if self.sizes is not None:
            if (
                len(numbers) != len(self.sizes)
                or not np.abs(numbers).max(initial=0) <= MAGNITUDE_MAX
            ):
                return False
            falls = np.flatnonzero(numbers[1:] < numbers[:-1])
            # The positives' scores begin again.
            return not len(falls) or (
                self.kind is Kind.AUC
                and len(falls) == 1
                and self.sizes[: falls[0] + 1].sum() == self.count - self.argument
            )
        if self.kind is Kind.RMSE:
            return len(numbers) == 1 and 0 <= numbers[0] <= squares_max
        if self.kind is Kind.R2:
            return len(numbers) == 3 * self.argument and all(
                abs(mean) <= MAGNITUDE_MAX and 0 <= spread <= squares_max >= errors >= 0
                for mean, spread, errors in numbers.reshape(-1, 3).tolist()
            )
        if self.kind in (Kind.F1, Kind.LABEL_F1):
            is_whole = len(numbers) == 2 * (self.argument or 1)
            return is_whole and bool(numbers.sum() <= self.count)
        # A wrong answer is a mistake of two classes.
        is_whole = numbers[::2].sum() + numbers[1::2].sum() / 2 == self.count
        return len(numbers) in range(2, 2 * CLASSES_MAX + 1, 2) and bool(is_whole)

    def as_classes(self) -> Statistic:
        """Read an F1 of labels as one of the classes 0 and 1. Return any other statistic itself."""
        if self.kind is not Kind.LABEL_F1:
            return self
        hits, mistakes = self.numbers.reshape(-1, 2).sum(0)
        numbers = np.array([self.count - hits - mistakes, mistakes, hits, mistakes])
        return Statistic(Kind.MACRO_F1, self.count, 0.0, numbers)

    def scaled_to(self, count: int) -> Statistic:
        """Return the statistic of a smaller ``count`` of such examples, to be pooled."""
        if count == self.count:
            return self
        share = count / self.count
        if self.labels:
            return self.of_labels(count, [e.scaled_to(round(share * e.count)) for e in self.labels])
        if self.sizes is None:
            numbers = share * self.numbers
            if self.kind is Kind.R2:
                numbers[::3] = self.numbers[::3]
            if self.kind is Kind.MAP:
                kept = np.s_[:, : average_precision.OBJECTS]
                numbers.reshape(self.table.shape)[kept] = self.table[kept]
            return Statistic(self.kind, count, self.argument, numbers)
        sizes, argument = np.diff(np.rint(share * self.sizes.cumsum()), prepend=0), self.argument
        if self.kind is Kind.AUC:
            argument = count - round(share * (self.count - argument))
        return Statistic(self.kind, count, argument, self.numbers[sizes > 0], sizes[sizes > 0])

    def admits(self, value: float) -> bool:
        """Tell whether the examples behind it may have this value of the metric."""
        if self.kind is Kind.QUANTILE:
            place = (self.count - 1) * self.argument
            first, last = np.searchsorted(sizes_of(self).cumsum(), [place, place + 1], "right")
            scores = [-inf, *self.numbers.tolist(), inf, inf]
            return bool(scores[first] <= value <= scores[last + 2])
        own = pool([self]).value()
        slack = {Kind.AUC: 2 / AUC_GROUPS, Kind.MAP: MAP_SLACK}.get(self.kind, 0.0)
        slack = 2 / (LABEL_GROUPS // len(self.labels)) if self.labels else slack
        return isclose(own, value, abs_tol=slack + 1e-12) or (isnan(own) and isnan(value))


def _require(holds: bool, problem: str) -> None:
    if not holds:
        raise ValueError(problem)


def _medians(scores: Floats, sizes: Floats) -> Floats:
    return scores[(np.cumsum(sizes) - sizes // 2 - 1).astype(np.int64)]


def _label_bytes(label: Statistic, num_labels: int) -> bytes:
    sizes = _auc_sizes(label.count, label.argument, LABEL_GROUPS // num_labels)
    largest = np.finfo(np.float32).max
    scores = _medians(label.numbers, sizes).clip(-largest, largest).astype("<f4")
    return _LABEL_HEAD.pack(label.count, int(label.argument)) + scores.tobytes()


def _labels_in(body: bytes, count: int, num_labels: int) -> list[Statistic]:
    labels = []
    for _ in range(num_labels):
        _require(len(body) >= _LABEL_HEAD.size, "they are cut short")
        examples, positives = _LABEL_HEAD.unpack_from(body)
        _require(positives <= examples <= count, "the count is out of range")
        sizes = _auc_sizes(examples, positives, LABEL_GROUPS // num_labels)
        end = _LABEL_HEAD.size + 4 * len(sizes)
        with np.errstate(invalid="ignore"):
            scores = np.frombuffer(body[_LABEL_HEAD.size : end], "<f4").astype(np.float64)
        labels.append(Statistic(Kind.AUC, examples, positives, scores, sizes))
        _require(labels[-1]._is_possible(), "the numbers are impossible")
        body = body[end:]
    _require(not body, "the length is wrong")
    return labels


def _is_argument(kind: Kind, count: int, argument: float) -> bool:
    if kind is Kind.QUANTILE:
        return TAIL_MIN <= argument <= 1 - TAIL_MIN
    if kind is Kind.MAP:
        return 0 <= argument <= 1
    ranges = {Kind.AUC: (0, count), Kind.R2: (1, COLUMNS_MAX), Kind.IOU: (0, 1)}
    ranges |= {Kind.LABEL_F1: (2, CLASSES_MAX), Kind.LABEL_AUC: (2, AUC_LABELS_MAX)}
    least, most = ranges.get(kind, (0, 0))
    return least <= argument <= most and argument.is_integer()


def bytes_max(kind: Kind, argument: float) -> int:
    """Return the size that a statistic reaches with any data."""
    if kind is Kind.QUANTILE:
        return _HEAD.size + 8 * (len(_edges(argument)) - 1)
    if kind is Kind.MAP:
        return _HEAD.size + average_precision.body_bytes_max(argument)
    if kind is Kind.IOU:
        return _HEAD.size + 2 * PIXELS_BYTES * (1 if argument else CLASSES_MAX)
    numbers = {Kind.R2: 3 * int(argument), Kind.MACRO_F1: CLASSES_MAX, Kind.AUC: 2 * AUC_GROUPS}
    numbers |= {Kind.LABEL_F1: int(argument), Kind.LABEL_AUC: int(argument) + LABEL_GROUPS}
    return _HEAD.size + 8 * numbers.get(kind, 1)


@lru_cache(maxsize=16)
def _edges(level: float) -> Floats:
    """Return the shares of sorted scores at which the groups of a quantile meet."""
    edges, tail = [0.0], min(level, 1 - level)
    while edges[-1] < 1:
        edges.append(min(edges[-1] + min(TAIL_STEP * max(edges[-1], tail), GROUP_SHARE_MAX), 1.0))
    return np.array(edges) if level < 0.5 else 1 - np.array(edges[::-1])


def _sizes(kind: Kind, count: int, argument: float) -> Floats | None:
    """Return how many examples each group of scores has; None: the kind has no scores."""
    if kind is Kind.QUANTILE:
        return _between(count * _edges(argument))
    return _auc_sizes(count, argument, AUC_GROUPS) if kind is Kind.AUC else None


def _auc_sizes(count: int, positives: float, groups: int) -> Floats:
    negatives, edges = count - positives, np.arange(groups + 1) / groups
    return _between(np.append(negatives * edges, negatives + positives * edges))


def _between(ends: Floats) -> Floats:
    sizes: Floats = np.diff(np.rint(ends))
    return sizes[sizes > 0]


class Pool(ABC):
    """Statistics of one form together. Each is known by its index."""

    def __init__(self, parts: Sequence[Statistic]) -> None:
        self._kind, self._argument = parts[0].form
        self._counts = np.array([part.count for part in parts], np.float64)

    @abstractmethod
    def value(self, without: int = _NOBODY) -> float:
        """Return the metric, without one statistic if that is given; NaN: it is not defined."""

    @abstractmethod
    def suspects(self) -> list[int]:
        """Return those that contribute most."""

    def origin(self, without: int) -> float:  # noqa: ARG002  # a quantile needs it
        """Return the value from which the metric's size is measured: a perfect one."""
        return 0.0 if self._kind is Kind.RMSE else 1.0


def pool(parts: Sequence[Statistic]) -> Pool:
    """Put together one or more statistics of the same ``form``."""
    pools: dict[Kind, type[Pool]] = {Kind.AUC: _Auc, Kind.QUANTILE: _Quantile, Kind.MAP: _Map}
    return (_Labels if parts[0].labels else pools.get(parts[0].kind, _Sums))(parts)


class _Sums(Pool):
    def __init__(self, parts: Sequence[Statistic]) -> None:
        super().__init__(parts)
        self._rows = np.zeros((len(parts), max(len(part.numbers) for part in parts)))
        for row, part in zip(self._rows, parts, strict=True):
            row[: len(part.numbers)] = part.numbers

    def value(self, without: int = _NOBODY) -> float:
        is_kept = np.arange(len(self._counts)) != without
        counts, rows = self._counts[is_kept], self._rows[is_kept]
        if self._kind is Kind.RMSE:
            return sqrt(rows.sum() / counts.sum())
        if self._kind is Kind.R2:
            errors, spread = rows[:, 2::3].sum(0), self._spreads(counts, rows).sum(0)
            with np.errstate(over="ignore"):
                return float(1 - (errors / spread).mean()) if spread.all() else nan
        hits, mistakes = hit_weight(self._kind) * rows[:, ::2].sum(0), rows[:, 1::2].sum(0)
        seen = hits + mistakes > 0
        # As in scikit-learn, a label that nobody has or predicts scores 0.
        num = len(seen) if self._kind is Kind.LABEL_F1 else seen.sum()
        return float((hits[seen] / (hits + mistakes)[seen]).sum() / num) if seen.any() else nan

    @staticmethod
    def _spreads(counts: Floats, rows: Floats) -> Floats:
        """Return each node's squared deviations from the pooled mean (Chan et al. 1979)."""
        means = rows[:, ::3] - rows[0, ::3]  # Equal means cancel exactly.
        means -= counts @ means / counts.sum()
        return rows[:, 1::3] + counts[:, None] * means**2

    def suspects(self) -> list[int]:
        rows = self._rows
        shares = [rows[:, ::2], rows[:, 1::2]]
        if self._kind is Kind.R2:
            shares = [rows[:, 2::3], self._spreads(self._counts, rows)]
        return [int(each.sum(1).argmax()) for each in shares]


class _Map(Pool):
    def __init__(self, parts: Sequence[Statistic]) -> None:
        super().__init__(parts)
        self._ranking = average_precision.Ranking([part.table for part in parts])

    def value(self, without: int = _NOBODY) -> float:
        weights = np.ones(self._ranking.shape)
        weights[np.arange(len(weights)) == without] = 0
        return self._ranking.value(weights)

    def suspects(self) -> list[int]:
        """Return the nodes with most hits and most errors, and with most classes."""
        ranking = self._ranking
        shares = ranking.hits, ranking.errors(np.ones(ranking.shape)), ranking.objects > 0
        return [int(each.sum(1).argmax()) for each in shares]


class _Ranked:
    """Many statistics' scores in one order. A large fleet has millions, so few copies are made."""

    def __init__(self, scores: Sequence[Floats], sizes: Sequence[Floats]) -> None:
        self.scores = np.concatenate(scores)
        order = np.argsort(self.scores)
        self.scores.sort()
        self.sizes = np.concatenate(sizes, dtype=np.int32, casting="unsafe")[order]
        self.owners = np.arange(len(scores), dtype=np.int32).repeat(list(map(len, scores)))[order]
        del order
        self.before = np.zeros(len(self.sizes) + 1)
        """How many examples precede each score, and lastly how many there are."""
        np.cumsum(self.sizes, out=self.before[1:], dtype=np.float64)

    def below(self, scores: Floats) -> Floats:
        """Return how many examples lie below each of some scores; equal ones count half."""
        found: Floats = self.before[np.searchsorted(self.scores, scores, "left")]
        found += self.before[np.searchsorted(self.scores, scores, "right")]
        found /= 2
        return found


class _Quantile(Pool):
    def __init__(self, parts: Sequence[Statistic]) -> None:
        super().__init__(parts)
        self._all = _Ranked([part.numbers for part in parts], list(map(sizes_of, parts)))

    def value(self, without: int = _NOBODY) -> float:
        return self._at(self._argument, without)

    def origin(self, without: int) -> float:
        """Return the others' median: scores may have any offset."""
        return self._at(0.5, without)

    def _at(self, level: float, without: int) -> float:
        """Interpolate between the two nearest examples, as NumPy does by default."""
        ranked = self._all
        left_out = np.flatnonzero(ranked.owners == without)

        def until(index: int) -> float:
            return float(ranked.before[index + 1] - ranked.sizes[left_out[left_out <= index]].sum())

        indices = range(len(ranked.scores))
        rank, share = divmod((until(indices[-1]) - 1) * level, 1)
        low, high = (
            ranked.scores[bisect(indices, r, key=until)] for r in (rank, rank + (share > 0))
        )
        return float(min(low + share * (high - low), high))

    def suspects(self) -> list[int]:
        """Return the nodes with most examples on either side of the quantile."""
        ranked, value = self._all, self.value()
        sides = (ranked.scores >= value, ranked.scores <= value)
        return [int(np.bincount(ranked.owners[s], ranked.sizes[s]).argmax()) for s in sides]


class _Auc(Pool):
    def __init__(self, parts: Sequence[Statistic]) -> None:
        super().__init__(parts)
        self._parts, self._positives = parts, np.array([part.argument for part in parts])
        self._negatives = self._counts - self._positives
        cuts = [(p, int((sizes_of(p).cumsum() <= p.count - p.argument).sum())) for p in parts]
        low = _Ranked([p.numbers[:c] for p, c in cuts], [sizes_of(p)[:c] for p, c in cuts])
        high = _Ranked([p.numbers[c:] for p, c in cuts], [sizes_of(p)[c:] for p, c in cuts])
        self._wrong_positives, self._wrong_negatives = (
            np.bincount(
                high.owners, high.sizes * (low.before[-1] - low.below(high.scores)), len(parts)
            ),
            np.bincount(low.owners, low.sizes * high.below(low.scores), len(parts)),
        )
        """By node, the pairs in the wrong order that its positives, or its negatives, are in."""

    def value(self, without: int = _NOBODY) -> float:
        is_kept = np.arange(len(self._parts)) != without
        wrong = self._wrong_positives[is_kept].sum()
        if without != _NOBODY:
            among_its_own = _Auc([self._parts[without]])._wrong_negatives[0]
            wrong -= self._wrong_negatives[without] - among_its_own
        pairs = self._positives[is_kept].sum() * self._negatives[is_kept].sum()
        return float(np.clip(1 - wrong / pairs, 0, 1)) if pairs else nan

    def suspects(self) -> list[int]:
        """Return the nodes with most pairs in the wrong order, and with most of each class."""
        wrong = (self._wrong_positives, self._wrong_negatives)
        shares = (wrong[0] + wrong[1], *wrong, self._positives, self._negatives)
        return [int(each.argmax()) for each in shares]


class _Labels(Pool):
    def __init__(self, parts: Sequence[Statistic]) -> None:
        super().__init__(parts)
        self._pools = list(map(_Auc, zip(*(part.labels for part in parts), strict=True)))

    def value(self, without: int = _NOBODY) -> float:
        return float(np.mean([each.value(without) for each in self._pools]))

    def suspects(self) -> list[int]:
        """Return the nodes that are a suspect for most labels."""
        votes = np.array([each.suspects() for each in self._pools])
        return [int(np.bincount(each).argmax()) for each in votes.T]


def hit_weight(kind: Kind) -> int:
    """Return how many mistakes a hit outweighs: one in an IoU, and two in an F1."""
    return 1 if kind is Kind.IOU else 2


def sizes_of(part: Statistic) -> Floats:
    """Return how many examples each score of an AUC or a quantile stands for."""
    assert part.sizes is not None, "it has scores"
    return part.sizes
