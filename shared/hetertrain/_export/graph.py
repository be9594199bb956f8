"""Traces a model into an ONNX graph with named inputs, outputs and free axes.

The exporter can bake a length into a graph while declaring it free: any length of 1, and whatever
``len(x)`` returns. So there are several ways to trace, and the first whose file passes
verification is kept. PyTorch's older exporter is for models that the present one cannot trace.
"""

import io
import json
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import onnx_ir as ir
import torch
from torch import nn
from torch.export import ExportedProgram

from hetertrain._export import torchscript
from hetertrain._export.check import (
    ConditionError,
    ValuesError,
    check_axes,
    is_unsteady,
    outputs_for,
    reason_of,
    run_model,
    verify,
)
from hetertrain._export.conditions import beyond_conditions, trace_arguments
from hetertrain._export.inputs import COMPILED, Axis, DynamicAxes, Example, parameter_names
from hetertrain._export.operators import TRANSLATIONS
from hetertrain._export.sampling import keep_dropout
from hetertrain._export.signatures import unresolved_annotations_ignored
from hetertrain._export.simplify import simplified
from hetertrain._export.verification import current_verification, digest_of
from hetertrain_core.base.errors import TaskError

OPSET, IR_VERSION = 20, 10
"""Fixed, so that an upgrade of PyTorch cannot make releases that vehicles' runtimes refuse."""
_FIRST_ITEM = "output_0_"
"""How the outputs of a detector's list of one dict would be named."""


@dataclass(frozen=True, slots=True)
class _Attempt:
    example: Example
    axes: Mapping[Axis, str]
    is_strict: bool = False
    """Trace bytecode, which keeps ``len(x)`` symbolic but supports less of Python."""
    is_scripted: bool = False
    """Use the older exporter."""


@dataclass(frozen=True, slots=True)
class GraphExport:
    """The export of one model to ``path``, beside its safetensors file ``weights``."""

    model: nn.Module
    path: Path
    weights: Path
    tolerance: tuple[float, float]

    def write(self, inputs: Any, outputs: Sequence[str], dynamic_axes: DynamicAxes) -> None:
        """Write a verified file, or none; see ``export_model``.

        Raises:
            TaskError: the arguments do not fit the model, or no attempt passes verification.
        """
        example = Example.of(self.model, inputs)
        declared = example.declared_axes(dynamic_axes)
        errors: list[Exception] = []
        is_traceable = False
        with warnings.catch_warnings(), unresolved_annotations_ignored():
            warnings.simplefilter("ignore")  # They are about the exporter's own code.
            names = _output_names(self.model, example, outputs)
            check_axes(self.model, example, declared)
            for attempt in self._attempts(example, declared):
                if attempt.is_scripted and is_traceable:
                    break
                try:
                    graph, program = self._graph(attempt, example, outputs, names)
                    is_traceable |= not attempt.is_scripted
                    keep_dropout(graph)
                    _refer(graph, self.weights)
                    axes = _name_axes(graph.graph, attempt, example, declared)
                    _strip(graph)
                    ir.save(graph, self.path)
                    beyond = (
                        beyond_conditions(self.model, attempt.example, axes, program)
                        if program
                        else ()
                    )
                    verify(
                        self.model,
                        example,
                        self.path,
                        axes=axes,
                        tolerance=self.tolerance,
                        beyond=beyond,
                    )
                except Exception as error:  # the exporter's errors are of many kinds
                    errors.append(error)
                    self.path.unlink(missing_ok=True)
                    if isinstance(error, ValuesError):  # Another trace has the same operators.
                        raise self._refusal(error, example) from error
                else:
                    current_verification().digest = digest_of(self.path)
                    return
        place = next((str(e) for e in errors if isinstance(e, torchscript.UnguardedError)), "")
        raise self._refusal(errors[0], example, place) from errors[0]

    def _graph(
        self, attempt: _Attempt, example: Example, given: Sequence[str], names: Sequence[str]
    ) -> tuple[ir.Model, ExportedProgram | None]:
        if attempt.is_scripted:
            if not given and all(each.startswith(_FIRST_ITEM) for each in names):
                short = [each.removeprefix(_FIRST_ITEM) for each in names]
                names = names if {*short} & {*example.names} else short
            graph = torchscript.trace(self.model, attempt.example, attempt.axes, names, OPSET)
            graph.ir_version = IR_VERSION
            return graph, None
        # A failed trace prints all of its graph, although a later attempt may succeed.
        with (
            _free_recurrence(),
            # The choice of a convolution's kernel would add conditions on large batches.
            torch.backends.nnpack.flags(enabled=False),
            _plain_signature(self.model, attempt) as plain,
            redirect_stderr(io.StringIO()),
        ):
            graph, program = _trace(self.model, plain)
        _name_values(graph.graph, example, names)
        return graph, program

    def _attempts(self, example: Example, declared: Mapping[Axis, str]) -> Iterator[_Attempt]:
        batch = example.batch_axes(declared)
        axes = {**batch, **declared}
        enlarged = self._enlarged(example, axes)
        yield _Attempt(enlarged, axes)
        yield _Attempt(enlarged, axes, is_strict=True)
        if enlarged is not example:
            yield _Attempt(example, axes)
        is_one_row = bool(batch) and all(example.size(axis) == 1 for axis in batch)
        if is_one_row:
            # One row at a time is how most vehicles run a model; the file declares that limit.
            yield _Attempt(self._enlarged(example, declared), declared)
        # The first axis of an image in a list holds its colours, and the model takes no more.
        larger = example.resized({axis: example.size(axis) + 1 for axis in batch})
        count = len(outputs_for(self.model, larger))
        if count == len(outputs_for(self.model, example)):
            yield _Attempt(example, axes, is_scripted=True)
        if is_one_row or not count:
            yield _Attempt(example, declared, is_scripted=True)

    def _enlarged(self, example: Example, axes: Mapping[Axis, str]) -> Example:
        sizes = {axis: 2 for axis in axes if example.size(axis) == 1}
        enlarged = example.resized(sizes)
        return enlarged if sizes and outputs_for(self.model, enlarged) else example

    def _refusal(self, error: Exception, example: Example, place: str = "") -> TaskError:
        reason = str(error) if isinstance(error, TaskError) else reason_of(error)
        advice = "write an export() of your own"
        if isinstance(error, ValuesError):
            advice = (
                "clamp the inputs in forward, or replace the operation that overflows or is "
                "undefined there, such as log(sigmoid(x)) with logsigmoid(x)"
            )
        if isinstance(error, ConditionError):
            advice = (
                "write it without an if or a loop on a size, as in x[:, -200:], or use torch.cond, "
                "or declare no such dynamic axis"
            )
        if is_unsteady(self.model, example):
            advice = (
                "its outputs differ from call to call. Draw random values with PyTorch's default "
                "generator, as torch.randn_like does, and keep no state in eval mode"
            )
        if "data-dependent" in reason.lower():
            reason = "its control flow or a shape depends on the values of a tensor"
            advice = "use torch.where or torch.cond instead of an if, a loop or item() on a tensor"
            advice += ", and [images[0]] instead of list(images)" if place else ""
        if place:
            reason = f"{reason.rstrip('.')}, and {place}"
        if any(t.dtype == torch.bfloat16 for t in (*self.model.parameters(), *example.tensors)):
            advice = (
                "onnxruntime lacks bfloat16 on CPUs: return float32 from inputs() and call "
                "super().export(model.float(), directory) in your task's export()"
            )
        return TaskError(
            f"the model cannot be exported as ONNX: {reason}; {advice}, or let inputs() return None"
        )


@contextmanager
def _free_recurrence() -> Iterator[None]:
    """Keep the sequence length of LSTM and GRU symbolic through all stages of an export.

    The exporter does so only while it captures the graph; later stages would infer the example's
    length for every layer that follows. Without these private hooks, verification decides.
    """
    with ExitStack() as stack:
        with suppress(ImportError, AttributeError):
            from torch.export import _patches

            for operator in (torch.ops.aten.lstm.input, torch.ops.aten.gru.input):
                operator._dispatch_cache.clear()
                stack.callback(operator._dispatch_cache.clear)
            stack.enter_context(_patches.register_lstm_while_loop_decomposition())
            stack.enter_context(_patches.register_gru_while_loop_decomposition())
        yield


@contextmanager
def _plain_signature(model: nn.Module, attempt: _Attempt) -> Iterator[_Attempt]:
    """Pass keywords as one dict, because the exporter cannot free the axes of ``**kwargs``."""
    example, forward = attempt.example, model.forward
    _, keywords = example.arguments(example.tensors)
    if keywords.keys() <= set(parameter_names(model)):
        yield attempt
        return
    own = vars(model).get("forward")
    vars(model)["forward"] = lambda named: forward(**named)
    try:
        yield replace(attempt, example=replace(example, passed_as="dict"))
    finally:
        del vars(model)["forward"]
        if own is not None:
            vars(model)["forward"] = own


def _output_names(model: nn.Module, example: Example, given: Sequence[str]) -> list[str]:
    paths = [path for path, _ in run_model(model, example)]
    names = [given] if isinstance(given, str) else list(given)
    if names:
        if not len(paths) == len(names) == len(set(names) - {"", *example.names}):
            raise TaskError(
                f"outputs is {names}, but the model returns {len(paths)} tensor(s): give each one "
                "a name that no other output or input has"
            )
        return names
    for path in paths:
        # A path's entries print as ['key'], .field or [0].
        name = "_".join(str(entry).strip("[].'") for entry in path) or "output"
        while not name or name[0].isdigit() or name in (*example.names, *names):
            name = f"output_{name}"
        names.append(name)
    return names


def _trace(model: nn.Module, attempt: _Attempt) -> tuple[ir.Model, ExportedProgram | None]:
    args, kwargs, shapes = trace_arguments(model, attempt.example, attempt.axes)
    to_onnx = partial(
        torch.onnx.export,
        dynamo=True,
        opset_version=OPSET,
        custom_translation_table=TRANSLATIONS,
        optimize=False,
        verbose=False,
    )
    if attempt.is_strict:
        traced = torch.export.export(model, args, kwargs, dynamic_shapes=shapes, strict=True)
        program = to_onnx(traced)
    else:
        # Without keywords, the exporter takes a last dict for them.
        ends_in_dict = not kwargs and args and isinstance(args[-1], dict)
        ending: list[dict[str, Any]] = [{}] if ends_in_dict else []
        program = to_onnx(model, (*args, *ending), kwargs=kwargs, dynamic_shapes=shapes)
    assert program is not None, "it was asked for"
    graph = simplified(program)
    if (opset := graph.opset_imports.get("", OPSET)) != OPSET:  # A failed conversion only warns.
        raise TaskError(f"it needs opset {opset}, and releases have opset {OPSET}")
    graph.ir_version = IR_VERSION
    return graph, program.exported_program


def _name_values(graph: ir.Graph, example: Example, outputs: Sequence[str]) -> None:
    """Name the outputs and a dict's inputs; rename inner values that have one of these names."""
    wanted = dict(zip(outputs, graph.outputs, strict=True))
    if example.passed_as != "positions":
        wanted |= dict(zip(example.names, graph.inputs, strict=True))
    inner = [value for node in graph.all_nodes() for value in node.outputs]
    for value in (*inner, *graph.initializers.values()):
        if value.name in wanted:
            value.name = f"inner/{value.name}"
    for name, value in wanted.items():
        value.name = name


def _name_axes(
    graph: ir.Graph, attempt: _Attempt, example: Example, declared: Mapping[Axis, str]
) -> dict[Axis, str]:
    """Name the axes that the exporter left free, and return them.

    Raises:
        TaskError: it fixed one that was declared, or at another length than the example's.
    """
    free: dict[Axis, str] = {}
    symbols: dict[str, str] = {}
    for axis, name in attempt.axes.items():
        shape = graph.inputs[axis[0]].shape
        assert shape is not None, "inputs are tensors"
        length = shape[axis[1]]
        if not isinstance(length, int):
            free[axis] = symbols.setdefault(str(length), name)
        elif axis in declared or length != example.size(axis):
            raise TaskError(
                f"axis {axis[1]} ({name}) of input {example.names[axis[0]]!r} cannot be free: a "
                f"layer or a Python loop fixes its length at {length}"
            )
    for value in (*graph.inputs, *graph.outputs):
        if value.shape is not None:
            value.shape = ir.Shape([symbols.get(str(each), each) for each in value.shape])
    return free


def _strip(model: ir.Model) -> None:
    """Remove the exporter's debugging text, which has the task's source lines and their paths."""
    parts: list[Any] = [model]
    for root in (model.graph, *(function.graph for function in model.functions.values())):
        for graph in (root, *root.subgraphs()):
            weights = graph.initializers.values()
            parts += [graph, *graph.inputs, *weights, *(each.const_value for each in weights)]
            parts += [part for node in graph for part in (node, *node.outputs)]
    for part in parts:
        with suppress(AttributeError):  # A translation's own constants have no text of the task's.
            part.metadata_props.clear()
            part.doc_string = None


def _refer(graph: ir.Model, weights: Path) -> None:
    """Let a graph find its weights in the other file, where they are the same there."""

    def read(offset: int, length: int) -> bytes:
        with weights.open("rb") as file:
            file.seek(offset)
            return file.read(length)

    start = 8 + int.from_bytes(read(0, 8), "little")
    places = json.loads(read(8, start - 8))
    for name, value in graph.graph.initializers.items():
        place, tensor = places.get(name.replace(COMPILED, "")), value.const_value
        if place is None or tensor is None:
            continue
        begin, end = (start + offset for offset in place["data_offsets"])
        has_shape = list(tensor.shape.numpy()) == place["shape"]
        if has_shape and tensor.tobytes() == read(begin, end - begin):
            value.const_value = ir.ExternalTensor(
                weights.name,
                offset=begin,
                length=end - begin,
                dtype=tensor.dtype,
                shape=ir.Shape(place["shape"]),
                name=name,
                base_dir=weights.parent,
            )
