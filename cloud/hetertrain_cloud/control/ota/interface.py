"""Whether an application that was written for one release can run another."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from safetensors import safe_open

from hetertrain.errors import TaskError
from hetertrain.export import GRAPH, WEIGHTS
from hetertrain.ota.release import Manifest
from hetertrain.signals.declaration import SignalInput
from hetertrain_cloud.store.file_store import FileStore

Signature = dict[str, dict[str, str]]
"""By kind, such as ``input``, the dtype and shape of each tensor, in their order."""


def declared_differences(new: SignalInput | None, old: SignalInput | None) -> Iterator[str]:
    """Name each part in which two declarations of signals differ."""
    if new is None or old is None:
        if new != old:
            yield "it declares no signals" if new is None else "only it declares signals"
        return
    ours, theirs = new.model_dump(mode="json"), old.model_dump(mode="json")
    for name in ours:
        if ours[name] != theirs[name]:
            yield f"{name} is {ours[name]} instead of {theirs[name]}"


def file_differences(exported: Path, old: Manifest, files: FileStore) -> Iterator[str]:
    """Name the files, inputs and outputs in which an export differs from an earlier release.

    Without a graph, the application builds the model itself, so the weights' tensors must agree.
    """
    main = GRAPH if GRAPH in old.files else WEIGHTS
    for name in old.files:
        if not (exported / name).is_file() and (name != WEIGHTS or name == main):
            yield f"it lacks the file {name}"
    if main not in old.files or not (exported / main).is_file():
        return
    try:
        if (path := files.fetch(old.files[main].sha256)) is None:
            raise TaskError("the earlier one is no longer kept")
        ours, theirs = (_signature(each, main) for each in (exported / main, path))
    except Exception as error:  # The parsers' errors have no common base.
        yield f"{main} cannot be compared ({error})"
        return
    for kind in theirs:
        yield from _tensor_differences(kind, ours[kind], theirs[kind])


def _tensor_differences(kind: str, new: dict[str, str], old: dict[str, str]) -> Iterator[str]:
    for name in old | new:
        if name not in new:
            yield f"it lacks the {kind} {name} ({old[name]})"
        elif name not in old:
            yield f"the {kind} {name} ({new[name]}) is new"
        elif new[name] != old[name]:
            yield f"the {kind} {name} is {new[name]} instead of {old[name]}"
    if new == old and list(new) != list(old):
        yield f"its {kind}s are in the order {', '.join(new)}"


def _signature(path: Path, name: str) -> Signature:
    if name == WEIGHTS:
        with safe_open(path, "numpy") as file:
            parts = {each: file.get_slice(each) for each in sorted(file.keys())}
            return {"tensor": {n: f"{p.get_dtype()} {p.get_shape()}" for n, p in parts.items()}}
    import onnx

    def form(value: onnx.ValueInfoProto) -> str:
        tensor = value.type.tensor_type
        shape = ", ".join(str(each.dim_value or "any") for each in tensor.shape.dim)
        return f"{onnx.TensorProto.DataType.Name(tensor.elem_type).lower()} [{shape}]"

    graph = onnx.load(path, "protobuf", load_external_data=False).graph
    weights = {each.name for each in graph.initializer}
    return {
        "input": {each.name: form(each) for each in graph.input if each.name not in weights},
        "output": {each.name: form(each) for each in graph.output},
    }
