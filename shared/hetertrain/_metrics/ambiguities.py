"""Decides what the axes and the void labels of a metric's targets stand for.

One batch can lack a class by chance, so each decision is made for a whole evaluation.
"""

from collections.abc import Collection, Mapping

from hetertrain_core.base.errors import TrainError

TWO_CLASS_CODES = {255: 0, -1: 1}
"""The void labels that also code one of two classes, each with the code of the other class."""
VOIDS_MIN = 4
"""Fewer void labels are no evidence of a class."""
ONE_HOT_EXAMPLES_MIN = 20
"""Fewer examples can each have exactly one positive by chance."""
SIDE_MIN, OBLONG_FACTOR = 16, 1.5
"""A shorter axis may hold labels, if the other axis is this many times as long."""


def swallowing_void(classes: Collection[float], voids: Mapping[int, float]) -> int | None:
    """Return the void label that may be one of two classes, or None.

    Args:
        classes: the true classes that are not void.
        voids: how many targets have each void label.
    """
    codes = (void for void, other in TWO_CLASS_CODES.items() if set(classes) == {other})
    return next((void for void in codes if voids.get(void, 0) >= VOIDS_MIN), None)


def swallowing_text(void: int) -> str:
    """Say that a void label may be a class, and how to settle that."""
    return (
        f"the only true labels are {TWO_CLASS_CODES[void]} and {void}, and {void} is left out as "
        f"void. If it is a class, pass targets > 0. If it is void, replace it with -100"
    )


def check_voids(name: str, classes: Collection[float], voids: Mapping[int, float]) -> None:
    """Refuse the targets of the metric ``name`` if they have a ``swallowing_void``.

    Raises:
        TrainError: they have one.
    """
    if (void := swallowing_void(classes, voids)) is not None:
        raise TrainError(f"{name} is ambiguous: {swallowing_text(void)}").data_free()


def num_labels(name: str, shape: tuple[int, ...], labels_max: int) -> int:
    """Return how many labels each example has, or 0 if its values are the pixels of one label.

    Args:
        name: the metric.
        shape: that of one example's targets of 0 and 1, without axes of length 1.
        labels_max: how many labels the metric takes.

    Raises:
        TrainError: there are too many labels, or it is unclear whether an axis holds labels.
    """
    if len(shape) == 1 and shape[0] <= labels_max:
        return shape[0]
    is_image = len(shape) == 2 and (
        min(shape) >= SIDE_MIN or max(shape) < OBLONG_FACTOR * min(shape)
    )
    if is_image or not shape:
        return 0
    raise TrainError(
        f"{name} cannot tell labels from pixels or time steps in examples of the shape {shape}. "
        f"For up to {labels_max} labels, reshape both arguments to (examples, labels). For one "
        "label, flatten both"
    ).data_free()
