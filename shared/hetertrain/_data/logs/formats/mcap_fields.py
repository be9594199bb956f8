"""Finds the numbers in a decoded JSON, protobuf or ROS 2 message, and the names that label them."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

ELEMENTS_MAX, DEPTH_MAX = 64, 8
"""Longer arrays, such as images, and deeper fields are not signals."""
NUMBERS = (int, float, bool)
_NAME_LISTS = ("name", "names", "joint_names", "interface_names")
"""These fields name the entries of the arrays beside them, as in ROS's ``JointState``."""
_ENTRY_NAMES = ("child_frame_id", "name", "key")
"""These fields name the array entry that they are part of, as in ROS's ``TFMessage``."""
_SOURCE_NUMBERS = ("sensor_id", "device_id", "vehicle_id", "instance")
_SOURCE_NAMES = ("frame_id", "id", "sensor", "device", "vehicle", "source", "location")
_LABELS = frozenset((*_NAME_LISTS, *_ENTRY_NAMES, *_SOURCE_NUMBERS, *_SOURCE_NAMES))

Steps = tuple[str | int, ...]
Label = tuple[Steps, str | tuple[str, ...]]


class MessageField(NamedTuple):
    """A place in a message."""

    name: str = ""
    """Its name with the names of array entries, such as ``position[wheel]``."""
    indexed_name: str = ""
    """Its name with their indices, such as ``position[0]``."""
    steps: Steps = ()


def child(value: Any, step: Any) -> Any:
    """Return a field or an entry; raise ``LookupError`` if it was not sent."""
    if type(value) is dict or type(step) is int:
        return value[step]
    descriptor = getattr(value, "DESCRIPTOR", None)
    # protobuf would answer with 0 for a field that was not sent.
    if descriptor and descriptor.fields_by_name[step].has_presence and not value.HasField(step):
        raise KeyError(step)
    return getattr(value, step)


def fields(value: Any, place: MessageField, names: Sequence[str] = ()) -> Iterator[MessageField]:
    """Yield the place of each number. ``names`` label the entries of arrays of their length."""
    name, indexed, steps = place
    if type(value) in NUMBERS:
        yield place if steps else MessageField("value", "value")
    if len(steps) >= DEPTH_MAX or isinstance(value, (*NUMBERS, str, bytes)):
        return
    if not isinstance(value, Sequence):
        children, dot = _children(value), "." * bool(name)
        names = next((children[key] for key in _NAME_LISTS if _is_names(children.get(key))), names)
        for key, each in children.items():
            inner = MessageField(f"{name}{dot}{key}", f"{indexed}{dot}{key}", (*steps, key))
            yield from fields(each, inner, names)
    elif len(value) <= ELEMENTS_MAX:
        is_parallel = len(names) == len(value)
        own = list(names if is_parallel else map(_entry_name, value))
        for index, (each, label) in enumerate(zip(value, own, strict=True)):
            entry = label if label and own.count(label) == 1 else index
            inner = MessageField(f"{name}[{entry}]", f"{indexed}[{index}]", (*steps, index))
            yield from fields(each, inner, () if is_parallel else names)


def labels(value: Any, keys: Iterable[Any] | None = None, steps: Steps = ()) -> Iterator[Label]:
    """Yield the fields, at or below ``keys``, that say what a message's numbers belong to.

    An empty array counts too, since it may have labels in a later message.
    """
    for key, each in _children(value, keys).items():
        if isinstance(each, (*NUMBERS, str, bytes)):
            if key in (_LABELS if type(each) is str else _SOURCE_NUMBERS):
                yield (*steps, key), str(each)
        elif (key in _NAME_LISTS and _is_names(each)) or (isinstance(each, Sequence) and not each):
            yield (*steps, key), tuple(each)
        elif len(steps) < DEPTH_MAX:
            yield from labels(each, None, (*steps, key))


def source_of(found: Iterable[Label]) -> str:
    """Return the name that a message's labels give its publisher; it has no dot."""
    own = (text for steps, text in found if steps[:-1] in ((), ("header",)))
    return "_".join(each for each in own if each and isinstance(each, str)).replace(".", "_")


def _children(value: Any, keys: Iterable[Any] | None = None) -> dict[Any, Any]:
    if isinstance(value, dict) and keys is None:
        return value
    if isinstance(value, Sequence):
        return dict(enumerate(value)) if len(value) <= ELEMENTS_MAX else {}
    if keys is None:
        descriptor = getattr(value, "DESCRIPTOR", None)
        keys = descriptor.fields_by_name if descriptor else getattr(value, "__slots__", ())
    children = {}
    for key in keys:
        with suppress(KeyError):
            children[key] = child(value, key)
    return children


def _is_names(value: Any) -> bool:
    is_array = isinstance(value, Sequence) and not isinstance(value, str)
    return is_array and all(type(each) is str for each in value)


def _entry_name(value: Any) -> str:
    children = {} if type(value) in NUMBERS else _children(value)
    return next((children[key] for key in _ENTRY_NAMES if type(children.get(key)) is str), "")
