"""A new release's interface, and how it differs from that of an earlier release."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from safetensors import safe_open

from hetertrain._export import WEIGHTS
from hetertrain._sandbox.signature import folder_signature, main_graph, read_signature
from hetertrain._task.names import Names
from hetertrain_cloud.store.file_store import FileStore
from hetertrain_core.base.errors import TaskError
from hetertrain_core.protocol.signals.declaration import SignalInput
from hetertrain_core.protocol.signals.units import is_respelt
from hetertrain_core.releases import interface
from hetertrain_core.releases.release import Manifest


def declare(exported: Path, names: Names) -> dict[str, Any]:
    """Return an export's interface for its manifest. A long one also becomes one of its files.

    Raises:
        OSError: the disk is full or broken.
        TaskError: the task has exported a file of that name.
    """
    whole = {key: list(getattr(names, key)) for key in interface.NAMES} | folder_signature(exported)
    if (short := interface.shortened(whole)) != whole:
        try:
            with (exported / interface.FILE).open("x", encoding="utf-8") as file:
                file.write(interface.compact(whole))
        except FileExistsError:
            raise TaskError(
                f"the release needs the name {interface.FILE}: rename that file"
            ) from None
    return short


def spelt_like(
    old: Names, names: Names, declared: SignalInput | None
) -> tuple[Names, SignalInput | None]:
    """Return an export's names and input with each unit as an ``old`` release has spelt it.

    Vehicles compare two releases' inputs as texts, and so do applications in other languages.
    """
    spelt = dict(zip(old.signals, old.units, strict=True))
    spelt.setdefault(old.target or "", old.target_unit or "")

    def kept(signal: str, unit: str) -> str:
        return spelt[signal] if signal in spelt and is_respelt(spelt[signal], unit) else unit

    names = replace(names, units=tuple(map(kept, names.signals, names.units, strict=True)))
    if declared is None:
        return names, None
    units, target = tuple(map(kept, declared.signals, declared.units, strict=True)), declared.target
    target = target and target.model_copy(update={"unit": kept(target.signal, target.unit)})
    return names, declared.model_copy(update={"units": units, "target": target})


def declared_differences(
    new: interface.Interface, declared: SignalInput | None, old: Manifest
) -> Iterator[str]:
    """Name each change to what an earlier release's task has declared about its model."""
    bound = interface.binding(interface.whole_interface(old.interface, old.input))
    known = {key: value for key, value in bound.items() if key not in interface.TENSORS}
    return interface.differences(interface.whole_interface(new, declared), known)


def file_differences(exported: Path, old: Manifest, files: FileStore) -> Iterator[str]:
    """Name the files, inputs and outputs in which an export differs from an earlier release.

    Without a graph, the application builds the model itself, so the weights' tensors must agree.
    """
    main = main_graph(list(old.files)) or WEIGHTS
    for name in old.files:
        if not (exported / name).is_file() and name not in {WEIGHTS, interface.FILE} - {main}:
            yield f"it lacks the file {name}"
    if main not in old.files or not (exported / main).is_file():
        return
    try:
        if (path := files.fetch(old.files[main].sha256)) is None:
            raise TaskError("the earlier one is no longer kept")
        if main == WEIGHTS:
            yield from interface.tensor_differences(
                "tensor", *map(_tensors, (exported / main, path))
            )
        else:
            yield from interface.differences(*map(read_signature, (exported / main, path)))
    except Exception as error:  # The parser's errors have no common base.
        yield f"{main} cannot be compared ({error})"


def _tensors(path: Path) -> dict[str, str]:
    with safe_open(path, "numpy") as file:
        parts = {each: file.get_slice(each) for each in sorted(file.keys())}
        return {name: f"{part.get_dtype()} {part.get_shape()}" for name, part in parts.items()}
