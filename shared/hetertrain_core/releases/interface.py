"""What a release takes and returns, and how two such interfaces differ. Pure.

An interface is a JSON object. ``signals``, ``units`` and ``classes`` are lists of texts. With an
ONNX file, ``inputs`` and ``outputs`` list each tensor's ``name``, ``dtype`` and ``shape``, in which
null is a free axis. A manifest has a signal task's further keys, its ``SCALARS``, in its ``input``.

A manifest travels with every assignment, so it has the digest of a long list in place of that
list. The release's ``FILE`` then has the whole interface, and is downloaded only if it has changed.
"""

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from pydantic import BaseModel, ConfigDict

from hetertrain_core.base.text import first_of
from hetertrain_core.protocol.signals.declaration import SignalInput
from hetertrain_core.protocol.signals.units import is_respelt

Interface = Mapping[str, Any]
NAMES, TENSORS = ("signals", "units", "classes"), ("inputs", "outputs")
OF_TARGET = ("target", "target_unit", "target_offset", "horizon_seconds")
SCALARS = ("rate", "window", "offsets", *OF_TARGET)
"""The keys that are compared as a whole."""
FILE = "interface.json"
BYTES_MAX = 1024
"""Of an interface in a manifest."""
_SINGULAR = {"signals": "signal", "classes": "class", "inputs": "input", "outputs": "output"}


class _Tensor(BaseModel, defer_build=True):
    name: str
    dtype: str
    shape: list[int | None]


class Declared(BaseModel):
    """The types of an interface's keys. A text in place of a list is that list's digest."""

    model_config = ConfigDict(defer_build=True)

    signals: list[str] | str = []
    units: list[str] | str = []
    classes: list[str] | str = []
    inputs: list[_Tensor] | str = []
    outputs: list[_Tensor] | str = []


def checked(interface: dict[str, Any]) -> dict[str, Any]:
    """Return an interface as it is, for validated fields; raises ``ValueError``."""
    Declared.model_validate(interface, strict=True)
    return interface


def compact(value: object) -> str:
    """Return the canonical JSON of an interface, or of one of its lists."""
    return json.dumps(value, separators=(",", ":"), sort_keys=True)


def digest_of(value: object) -> str:
    """Return the digest that stands for a list; a digest is returned as it is."""
    return value if isinstance(value, str) else hashlib.sha256(compact(value).encode()).hexdigest()


def shortened(interface: Interface) -> dict[str, Any]:
    """Return an interface for a manifest, with digests in place of as few lists as possible."""
    short = dict(interface)
    for key in sorted(short, key=lambda key: -len(compact(short[key]))):
        if len(compact(short)) > BYTES_MAX:
            short[key] = digest_of(short[key])
    return short


def whole_interface(listed: Interface | None, declared: SignalInput | None) -> dict[str, Any]:
    """Return all that a manifest's ``interface`` and ``input`` say about its model."""
    if declared is None:
        return dict(listed or {})
    found = {**(listed or {}), **declared.meaning}
    offsets = found["offsets"]
    of_inputs = {name: offsets[name] for name in declared.signals if name in offsets}
    return found | {"offsets": of_inputs, "target_offset": offsets.get(found["target"], 0.0)}


def binding(interface: Interface) -> dict[str, Any]:
    """Return what a successor must keep of a ``whole_interface``, which is all that it declares.

    Names that a task gives for the first time describe the model, and do not change it.
    """
    found = {key: value for key, value in interface.items() if value or key not in NAMES}
    if "rate" not in found and not any(found.get("units", ())):
        found.pop("units", None)
    return found


def differences(new: Interface, old: Interface) -> Iterator[str]:
    """Name each way in which an interface differs from ``old``, in the keys that ``old`` has."""
    for key in (each for each in (*NAMES, *SCALARS, *TENSORS) if each in old):
        ours, theirs = new.get(key), old[key]
        if key in SCALARS and ours is not None:
            if not (is_respelt(ours, theirs) if key == "target_unit" else ours == theirs):
                yield f"its {key} is {ours or 'not set'} instead of {theirs or 'not set'}"
        elif ours == theirs or digest_of(ours) == digest_of(theirs):
            continue
        elif not ours or not theirs:
            yield f"it declares {key}" if ours else f"it declares no {key}"
        elif isinstance(ours, str) or isinstance(theirs, str):
            yield f"it has other {key}"
        elif key in TENSORS:
            yield from tensor_differences(_SINGULAR[key], _forms(ours), _forms(theirs))
        elif key != "units":
            yield from _name_differences(key, ours, theirs)
        elif "signals" not in old or new.get("signals") == old["signals"]:  # Else they say more.
            yield from _unit_differences(ours, theirs)


def _unit_differences(new: Sequence[str], old: Sequence[str]) -> Iterator[str]:
    if changed := [(a, b) for a, b in zip(new, old, strict=False) if not is_respelt(a, b)]:
        yield f"it has the unit {changed[0][0]!r}, not {changed[0][1]!r}"
    elif len(new) != len(old):
        yield "it has another number of units"


def _name_differences(key: str, new: Sequence[str], old: Sequence[str]) -> Iterator[str]:
    ours, theirs = set(new), set(old)
    added, lost = [n for n in new if n not in theirs], [n for n in old if n not in ours]
    for verb, names in (("adds", added), ("lacks", lost)):
        if names:
            yield f"it {verb} the {key if names[1:] else _SINGULAR[key]} {first_of(names, 3)}"
    if not (added or lost):
        yield f"its {key} are in another order"


def tensor_differences(kind: str, new: Mapping[str, str], old: Mapping[str, str]) -> Iterator[str]:
    """Compare the dtype and shape of each tensor of a ``kind``, given as texts by name."""
    for name in {**old, **new}:
        if name not in new:
            yield f"it lacks the {kind} {name} ({old[name]})"
        elif name not in old:
            yield f"the {kind} {name} ({new[name]}) is new"
        elif new[name] != old[name]:
            yield f"the {kind} {name} is {new[name]} instead of {old[name]}"
    if new == old and list(new) != list(old):
        yield f"its {kind}s are in the order {', '.join(new)}"


def shape_text(shape: Sequence[int | None]) -> str:
    """Write a shape, as ``[any, 128, 6]``."""
    return f"[{', '.join('any' if size is None else str(size) for size in shape)}]"


def _forms(tensors: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    return {each["name"]: f"{each['dtype']} {shape_text(each['shape'])}" for each in tensors}
