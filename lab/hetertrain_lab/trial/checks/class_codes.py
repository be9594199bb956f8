"""Tells from vehicles' examples whether one code stands for different classes on different ones.

The examples with one code on one vehicle have a centre. If vehicles only number the model's classes
differently, these centres fall into as many groups as the model has outputs, or fewer, and some
code is in two groups. Vehicles whose data differs in other ways make more groups than that, and a
vehicle that merely lacks classes leaves each code in its group.

Distances are in standard deviations of a class's examples, along the directions that separate the
classes within a vehicle. They are corrected for the noise of a centre with few examples.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations, groupby

import numpy as np
from numpy.typing import NDArray

Matrix = NDArray[np.float64]
Examples = Mapping[int, Matrix]
"""One vehicle's examples by their code, each of shape ``(examples, features)``."""

EXAMPLES_MIN = 8
"""A code with fewer examples on a vehicle has no centre."""
FEATURES_MAX = 32
"""The examples are reduced to this many principal components."""
DIRECTION_SHARE = 0.25
"""A direction counts if it separates classes by at least this share of what the best one does."""
APART_MIN, APART_ERRORS = 1.0, 5.0
"""Two centres differ if they are this many standard deviations and standard errors apart."""
SEPARATION_MIN = 2.0
"""Features separate the classes if neighbouring ones are this many standard deviations apart."""
MATCH_FACTOR = 3.0
"""A centre matches another code's if its own code's is at least this many times as far away."""


@dataclass(frozen=True, slots=True)
class Centre:
    """The mean of the examples that have one code on one vehicle."""

    vehicle: str
    code: int
    mean: Matrix
    variance: float
    """The variance of the mean in each direction."""

    def distance(self, other: Centre) -> float:
        """Return the distance to another centre, without what noise adds to it on average."""
        noise = len(self.mean) * (self.variance + other.variance)
        return float(np.sqrt(max(0.0, np.sum((self.mean - other.mean) ** 2) - noise)))

    def differs_from(self, other: Centre, least: float) -> bool:
        """Tell whether another centre is beyond doubt farther away than ``least``."""
        error = float(np.sqrt(self.variance + other.variance))
        return self.distance(other) > max(least, APART_MIN, APART_ERRORS * error)


@dataclass(frozen=True, slots=True)
class CodeConflict:
    """A code whose examples are of one class on one vehicle, and of another on a second one."""

    own: Centre
    namesake: Centre
    """The same code on the second vehicle."""
    match: Centre | None
    """Another code whose examples look like those of ``own``, if there is one."""
    is_proven: bool
    """Whether no offset of the vehicle's inputs could explain it."""


def find_conflict(
    fleet: Mapping[str, Examples], num_classes: int, *, is_declared: bool
) -> CodeConflict | None:
    """Return a conflict between the codes of two vehicles, or None if the examples show none.

    Args:
        fleet: the examples of each vehicle, by its name.
        num_classes: how many classes the model scores.
        is_declared: whether the task names its classes. If it does, or if some vehicle skips a
            code, which no numbering of its own would do, a conflict has to be proven.
    """
    vehicles = _centres(fleet)
    is_own_count = all(max(own) - min(own) < len(own) and min(own) < 2 for own in fleet.values())
    has_spare = all(len(own) < num_classes for own in fleet.values())
    # Vehicles with all classes can be compared whatever the offsets of their inputs.
    whole = [_centred(own) for own in vehicles if len(own) == num_classes]
    found = list(_conflicts(vehicles, num_classes))
    proven = [each for each in (*found, *_conflicts(whole, num_classes)) if each.is_proven]
    if proven or is_declared or not is_own_count:
        return next(iter(proven), None)
    return next((each for each in found if each.match is not None or has_spare), None)


def separates_classes(fleet: Mapping[str, Examples]) -> bool:
    """Tell whether the features of these vehicles' examples tell their classes well apart."""
    return _usual_gap(_centres(fleet)) >= SEPARATION_MIN


def _usual_gap(vehicles: Sequence[Sequence[Centre]]) -> float:
    """Return the median distance from a class to the nearest other one on its vehicle, or 0."""
    gaps = [min(a.distance(b) for b in own if b is not a) for own in vehicles for a in own[1:]]
    return float(np.median(gaps)) if gaps else 0.0


def _centres(fleet: Mapping[str, Examples]) -> list[list[Centre]]:
    """Return each vehicle's centres. The vehicles with the most classes come first."""
    parts = [(n, code, x) for n, own in fleet.items() for code, x in sorted(own.items())]
    if not (parts := [each for each in parts if len(each[2]) >= EXAMPLES_MIN]):
        return []
    whitening = _whitening([x for _, _, x in parts])
    centres = [Centre(n, code, x.mean(0) @ whitening, 1 / len(x)) for n, code, x in parts]
    vehicles = [list(own) for _, own in groupby(centres, lambda each: each.vehicle)]
    between = np.array([each.mean for own in vehicles for each in _centred(own)])
    _, sizes, directions = np.linalg.svd(between, full_matrices=False)
    kept = directions[sizes >= DIRECTION_SHARE * sizes[0]].T if sizes[0] else np.eye(len(between.T))
    projected = [[replace(each, mean=each.mean @ kept) for each in own] for own in vehicles]
    return sorted(projected, key=len, reverse=True)


def _whitening(classes: Sequence[Matrix]) -> Matrix:
    """Return the projection after which the examples of a class vary by 1 in each direction."""
    rows = np.concatenate(classes)
    scale = 1 / np.maximum(rows.std(0), 1e-6 * np.abs(rows).max() + 1e-30)
    _, components = np.linalg.eigh(np.atleast_2d(np.cov(rows * scale, rowvar=False)))
    reduction = scale[:, None] * components[:, -FEATURES_MAX:]
    within = np.concatenate([each - each.mean(0) for each in classes]) @ reduction
    variances, directions = np.linalg.eigh(within.T @ within / len(within))
    # Without a floor, a direction in which no class varies would outweigh all others.
    whitening: Matrix = reduction @ directions / np.sqrt(np.abs(variances) + 0.01)
    return whitening


def _centred(own: Sequence[Centre]) -> list[Centre]:
    middle = np.mean([each.mean for each in own], axis=0)
    return [replace(each, mean=each.mean - middle) for each in own]


def _conflicts(vehicles: Sequence[Sequence[Centre]], num_classes: int) -> Iterator[CodeConflict]:
    """Yield each code that is in two groups, unless there are more groups than classes."""
    radius = _usual_gap(vehicles) / 2
    groups: list[list[Centre]] = []
    for own in vehicles:
        _join(own, groups, radius)
        if len(groups) > num_classes:
            return
    first: dict[int, Centre] = {}
    group_of = {(each.vehicle, each.code): group for group in groups for each in group}
    for own in vehicles:
        pairs = [(each, first.setdefault(each.code, each)) for each in own]
        shifts = [
            Centre(a.vehicle, a.code, a.mean - b.mean, a.variance + b.variance)
            for a, b in pairs
            if a is not b
        ]
        is_offset = not any(a.differs_from(b, radius) for a, b in combinations(shifts, 2))
        for each, namesake in pairs:
            group = group_of[each.vehicle, each.code]
            is_together = group is group_of[namesake.vehicle, namesake.code]
            if is_together or not each.differs_from(namesake, radius):
                continue
            if (match := _match(each, namesake, group)) or group[0].code == each.code:
                yield CodeConflict(each, namesake, match, bool(match) and not is_offset)


def _join(own: Sequence[Centre], groups: list[list[Centre]], radius: float) -> None:
    """Put each of a vehicle's centres into another group, preferably into that of its code."""
    options = sorted(
        (each.code != group[0].code, each.distance(group[0]), index, number)
        for index, each in enumerate(own)
        for number, group in enumerate(groups)
        if not each.differs_from(group[0], radius)
    )
    joined: dict[int, int] = {}
    for _, _, index, number in options:
        if index not in joined and number not in joined.values():
            joined[index] = number
            groups[number].append(own[index])
    groups += [[each] for index, each in enumerate(own) if index not in joined]


def _match(own: Centre, namesake: Centre, group: Sequence[Centre]) -> Centre | None:
    """Return a centre of the group that has another code, and is far nearer than the namesake."""
    others = (each for each in group if each.code != own.code)
    nearest = min(others, key=own.distance, default=None)
    is_near = nearest and MATCH_FACTOR * own.distance(nearest) < own.distance(namesake)
    return nearest if is_near else None
