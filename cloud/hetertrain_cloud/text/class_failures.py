"""Words the warning that vehicles train without the class offset, from the codes that they send."""

from collections import Counter
from collections.abc import Iterable

from hetertrain_core.base.reasons import OffsetFailure
from hetertrain_core.base.text import many

_CAUSES: dict[str, str] = {
    OffsetFailure.COMPILED: (
        "compiled code hides the loss or its head. Compile only the layers before the head, and "
        "call the loss outside compiled code"
    ),
    OffsetFailure.TENSORS: (
        "the loss's tensors do not support it. Give the loss plain tensors; a vehicle's log names "
        "the error under class_offset_failed"
    ),
}


def offset_warnings(by_vehicle: Iterable[str | None]) -> list[str]:
    """Return a warning for each ``OffsetFailure`` that vehicles report; others are ignored."""
    counts = Counter(by_vehicle)
    return [
        f"the class offset is off on {many(counts[code], 'vehicle')}, which costs accuracy if "
        f"vehicles' classes differ: {cause}"
        for code, cause in _CAUSES.items()
        if counts[code]
    ]
