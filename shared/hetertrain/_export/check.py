"""Verifies an ONNX file against its PyTorch model, on other values and sizes than were traced.

PyTorch defines the model's domain: a variation that it rejects is skipped, and so is a value for
which it returns NaN. Every output must be compared at least once without any NaN. Neither an empty
output nor an order of tied scores verifies anything; if there is no other, ``other_weights`` helps.

Large values magnify rounding errors without any fault in the file. So a difference counts only if
it is well above what a tiny change of the inputs does to PyTorch's own result.
"""

import math
import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import combinations
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn
from torch.utils import _pytree

from hetertrain._export.inputs import BATCH, Axis, Example
from hetertrain._export.processor import on_processor
from hetertrain._export.sampling import graph_with_fixed_draws, with_fixed_draws
from hetertrain._export.ties import Ties
from hetertrain._export.verification import Call, current_verification
from hetertrain_core.base.errors import TaskError

HALF_TOLERANCE = 1e-2
"""For float16, which has three significant digits."""
EXTREME_TOLERANCE = 1e-2
"""For large values and single zeros, which are to find wrong results, not imprecise ones."""
NUDGE, EXTREME_NUDGE, NUDGE_FACTOR = 1e-6, 1e-4, 10
"""Outputs may also differ by ``NUDGE_FACTOR`` times the effect of changing inputs by this share."""
ROWS_MAX, VALUES_MAX = 256, 1 << 18
"""They limit a batch of real or extreme inputs; the values of its outputs count too."""
TIED_SHARE_MAX = 1e-3
REASON_CHARACTERS_MAX = 180
"""Only 500 characters of an error reach the operator, and its advice comes last."""
_LOG_FATAL = 4


class InputsError(TaskError):
    """A model rejects what its task's ``inputs`` returns."""


class ValuesError(TaskError):
    """A file agrees with its model near the example, but not on real or extreme values."""


class ConditionError(TaskError):
    """A file agrees with its model only at the sizes that take the example's branch."""


def run_model(model: nn.Module, example: Example) -> list[tuple[Any, Any]]:
    """Call a model; return its flattened outputs, each with its path in what was returned.

    A model that samples gets the same random values as a ``ComparedFile``.
    """
    result, _ = with_fixed_draws(partial(_call, model, example))
    return [
        (path, leaf) for path, leaf in _pytree.tree_leaves_with_path(result) if leaf is not None
    ]


def _call(model: nn.Module, example: Example) -> Any:
    args, kwargs = example.arguments(example.copies())
    with torch.no_grad():
        return model(*args, **kwargs)


def is_unsteady(model: nn.Module, example: Example) -> bool:
    """Tell whether two calls give different outputs, although PyTorch's draws are the same."""
    runs = []
    for _ in range(2):
        with torch.random.fork_rng([]):
            runs.append([each for each in outputs_for(model, example) if torch.is_tensor(each)])
    return not all(a.nan_to_num().equal(b.nan_to_num()) for a, b in zip(*runs, strict=False))


def outputs_for(model: nn.Module, example: Example) -> list[torch.Tensor]:
    """Return a model's outputs; empty if it rejects the example."""
    try:
        return [leaf for _, leaf in run_model(model, example)]
    except Exception:  # the user's code may raise anything
        return []


def reason_of(error: BaseException) -> str:
    """Summarise an error by its root cause: the exporter's own message only names its stage."""
    while error.__cause__ is not None:
        error = error.__cause__
    return str(error).strip().partition("\n")[0][:REASON_CHARACTERS_MAX] or type(error).__name__


def check_inputs(model: nn.Module, example: Example) -> None:
    """Check that a model takes its task's example.

    Raises:
        InputsError: it does not.
    """
    try:
        run_model(model, example)
    except Exception as error:  # the user's code may raise anything
        raise InputsError(
            f"the model fails on inputs() ({example}): {reason_of(error)}; return a batch of the "
            "shapes and dtypes that the model gets in training. If an argument is a list of "
            "tensors, return ([tensor],)"
        ) from error


def difference_between(model: nn.Module, other: nn.Module, probes: Iterable[Example]) -> str:
    """Describe how the outputs of ``other`` differ on some inputs; empty if they agree, or
    ``model`` rejects them all.
    """
    tolerance = (HALF_TOLERANCE, HALF_TOLERANCE)
    for probe in probes:
        outputs = []
        for each in (model, other):
            torch.manual_seed(0)  # A model may draw random numbers in eval mode too.
            with on_processor(each):
                found = outputs_for(each, probe)
            outputs.append([out.double().numpy() for out in found if isinstance(out, torch.Tensor)])
        for ours, theirs in zip(*outputs, strict=False):
            if difference := _difference(ours, theirs, tolerance):
                return f"{difference} for {probe}"
    return ""


def check_axes(model: nn.Module, example: Example, declared: Mapping[Axis, str]) -> None:
    """Check that the model itself takes other lengths on the axes that its task declares free.

    Raises:
        TaskError: it does not.
    """
    sizes = list(_sizes(model, example, {**example.batch_axes(declared), **declared}))
    for axis, name in declared.items():
        if all(each.size(axis) == example.size(axis) for each in sizes):
            raise TaskError(
                f"axis {axis[1]} ({name}) of input {example.names[axis[0]]!r} cannot be free: the "
                "model fails on other lengths. In dynamic_axes, give one name to all axes that "
                "change together"
            )


def verify(
    model: nn.Module,
    example: Example,
    path: Path,
    *,
    axes: Mapping[Axis, str],
    tolerance: tuple[float, float],
    beyond: Iterable[tuple[str, Example]] = (),
) -> None:
    """Compare a file whose free axes are ``axes``; ``tolerance`` is relative and absolute.

    ``beyond`` has the conditions on sizes under which the model was traced, each with an input
    that breaks it.

    Raises:
        TaskError: the file fails or differs, or the model only returns NaN.
        ValuesError: it does so only on real or extreme values.
        ConditionError: it does so only beyond a condition.
    """
    session = ComparedFile(path)
    is_half = any(t.dtype == torch.float16 for t in (*model.parameters(), *example.tensors))
    if is_half:
        tolerance = (HALF_TOLERANCE, HALF_TOLERANCE)
    verification, rows = current_verification(), _rows_max(model, example, axes)
    verification.doubt = ""
    probes = (each for sized in _sizes(model, example, axes) for each in sized.variations())
    if session.num_draws and not _samples_alike(model, session, example, axes):
        verification.doubt = "it draws random values in a way that PyTorch cannot repeat"
        return
    unverified = _unverified(model, session, probes, tolerance)
    if unverified and not _agrees_with_other_weights(model, example, path, unverified, tolerance):
        verification.doubt = (
            f"its output {min(unverified)!r} is empty, or follows from tied scores, for every "
            "generated input. Return a real frame with objects from inputs()"
        )
    for condition, probe in beyond:
        if fault := _fault(model, session, probe, tolerance, NUDGE):
            raise ConditionError(f"its trace holds only while {condition}, and {fault}")
    for probe in _real(model, example, axes, verification.calls, rows):
        if fault := _fault(model, session, probe, tolerance, NUDGE):
            raise ValuesError(f"on real inputs from the task's batches, {fault}")
    if not is_half:  # PyTorch overflows or loses all digits where onnxruntime computes in float32.
        _verify_extremes(model, session, example, axes, rows)


def _samples_alike(
    model: nn.Module, session: ComparedFile, example: Example, axes: Mapping[Axis, str]
) -> bool:
    """Run a file with its own random values, and tell whether its draws pair with the model's.

    If the model has none, the comparison will show the file to be wrong.
    """
    for sized in _sizes(model, example, axes):
        _run_file(session.real, sized)
    return with_fixed_draws(partial(_call, model, example))[1] in (0, session.num_draws)


def _verify_extremes(
    model: nn.Module, session: Any, example: Example, axes: Mapping[Axis, str], rows: int
) -> None:
    verification = current_verification()
    many = example.resized({axis: rows for axis in axes if axes[axis] == BATCH})
    for kind, probe in (many if outputs_for(model, many) else example).extremes():
        if fault := _fault(model, session, probe, (EXTREME_TOLERANCE,) * 2, EXTREME_NUDGE):
            verification.warning = f"on inputs with {kind}, {fault}"
            if verification.refuses_extremes:
                raise ValuesError(verification.warning)
            return


def _unverified(
    model: nn.Module, session: Any, probes: Iterable[Example], tolerance: tuple[float, float]
) -> set[str]:
    """Compare some calls, and return the outputs that none of them has shown to be right."""
    undefined = {each.name for each in session.get_outputs()}
    unverified = set(undefined)
    for probe in probes:
        compared = _compare(model, session, probe, tolerance)
        undefined -= compared.keys()
        unverified -= {name for name, is_shown in compared.items() if is_shown}
    if undefined:
        raise TaskError(
            f"output {min(undefined)!r} contains NaN for every input tried, so it cannot be "
            "verified: check the weights, and return realistic values from inputs()"
        )
    return unverified


def _agrees_with_other_weights(
    model: nn.Module, example: Example, path: Path, names: set[str], tolerance: tuple[float, float]
) -> bool:
    """Tell whether other weights give some outputs values, and the file has the same."""
    from hetertrain._export.other_weights import with_other_weights

    probes, left = list(example.variations())[1:3], set(names)
    # The exporter may have copied a weight into a constant, so a difference proves nothing.
    with tempfile.TemporaryDirectory() as folder, suppress(Exception):
        run = partial(outputs_for, example=probes[0])
        for other, file in with_other_weights(model, path, run, Path(folder)):
            session = ComparedFile(file)
            for probe in probes:
                compared = _compare(other, session, probe, tolerance, NUDGE)
                left -= {name for name, is_shown in compared.items() if is_shown}
            if not left:
                break
    return not left


def has_ties(model: nn.Module, example: Example) -> bool:
    """Tell whether a model ranks equal scores for an example, which another runtime may reorder."""
    with (ties := Ties()):
        outputs_for(model, example)
    return ties.are_found


class ComparedFile:
    """An ONNX file in onnxruntime, which takes the same random values as ``run_model`` gives."""

    def __init__(self, path: Path) -> None:
        self.real = open_session(path)
        """The session of the file as it is."""
        graph, self.num_draws = graph_with_fixed_draws(path)
        session = open_session(path, graph) if graph else self.real
        self.run, self.get_inputs, self.get_outputs = (
            session.run,
            session.get_inputs,
            session.get_outputs,
        )


def open_session(path: Path, graph: bytes = b"") -> Any:
    """Load an ONNX file for the CPU, without telemetry or log output.

    A ``graph`` replaces the file's, and finds its external weights beside the file.
    """
    os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")
    import onnxruntime

    onnxruntime.disable_telemetry_events()
    options = onnxruntime.SessionOptions()
    options.log_severity_level = _LOG_FATAL  # Its errors are raised as well.
    if graph:
        key = "session.model_external_initializers_file_folder_path"
        options.add_session_config_entry(key, str(path.parent))
    return onnxruntime.InferenceSession(graph or path, options, providers=["CPUExecutionProvider"])


def _rows_max(model: nn.Module, example: Example, axes: Mapping[Axis, str]) -> int:
    """Return how many rows a batch of real or extreme inputs may have."""
    rows = next((example.size(axis) for axis in axes if axes[axis] == BATCH), 1)
    values = sum(each.numel() for each in (*example.tensors, *outputs_for(model, example)))
    return max(rows, min(ROWS_MAX, rows * VALUES_MAX // max(values, 1)))


def _real(
    model: nn.Module, example: Example, axes: Mapping[Axis, str], calls: Sequence[Call], rows: int
) -> Iterator[Example]:
    """Yield the inputs of real calls, cut or repeated to the lengths that the file has fixed."""
    every = [(i, each) for i, tensor in enumerate(example.tensors) for each in range(tensor.dim())]
    fixed = {axis: example.size(axis) for axis in every if axis not in axes}
    for real in filter(None, (example.taken_from(model, call) for call in calls)):
        batch = {axis: min(rows, real.size(axis)) for axis in axes if axes[axis] == BATCH}
        yield real.resized(fixed | batch)


def _fault(
    model: nn.Module, session: Any, probe: Example, tolerance: tuple[float, float], nudge: float
) -> str:
    """Describe how the file fails or differs on one call; empty if it agrees."""
    try:
        _compare(model, session, probe, tolerance, nudge)
    except TaskError as error:
        return str(error)
    return ""


def _compare(
    model: nn.Module,
    session: Any,
    probe: Example,
    tolerance: tuple[float, float],
    nudge: float = 0.0,
) -> dict[str, bool]:
    """Compare one call. With a ``nudge``, allow for a change of the inputs by that share.

    Returns:
        For each output that had no NaN, whether it has shown the file to be right.
    """
    if not (expected := _arrays(model, probe)):
        return {}
    names, found = [each.name for each in session.get_outputs()], _run_file(session, probe)
    pairs = zip(names, expected, strict=True)
    shown = {name: bool(ours.size) for name, ours in pairs if not np.isnan(ours).any()}
    for index, (name, ours, theirs) in enumerate(zip(names, expected, found, strict=True)):
        if not (difference := _difference(ours, theirs, tolerance)):
            continue
        # PyTorch's two implementations of attention differ at padded positions.
        with without_fast_path():
            plain = (_arrays(model, probe) or expected)[index]
            nearby = [_arrays(model, each) for each in probe.neighbours(nudge)] if nudge else []
        if nudge:  # Where PyTorch overflows, it gives nothing to compare with.
            plain = np.where(np.isfinite(plain), plain, np.nan)
        slack = NUDGE_FACTOR * _spread(plain, [each[index] for each in nearby if each])
        if not _difference(plain, theirs, tolerance):
            continue
        is_wrong = slack < math.inf and _difference(plain, theirs, tolerance, slack)
        # Tied cells explain where an overflow is, but not one that only the file has.
        is_alike = np.isfinite(theirs).all() or (
            np.isinf(ours).any() and not np.isnan(theirs).any()
        )
        if is_wrong and not (is_alike and has_ties(model, probe)):
            raise TaskError(f"output {name!r} of the ONNX model {difference} for {probe}")
        # A tie in a few pixels of a mask leaves the others as evidence.
        if ours.shape != theirs.shape or np.mean(ours != theirs) > TIED_SHARE_MAX:
            shown = dict.fromkeys(shown, False)
    return shown


def _arrays(model: nn.Module, example: Example) -> list[NDArray[Any]]:
    return [each.detach().numpy() for each in outputs_for(model, example)]


def _spread(output: NDArray[Any], others: Sequence[NDArray[Any]]) -> float:
    """Return how far other results lie from an output; infinite if one has another shape."""
    if any(other.shape != output.shape for other in others):
        return math.inf
    distances = (np.abs(other.astype(np.float64) - output) for other in others)
    return max((float(each[np.isfinite(each)].max(initial=0)) for each in distances), default=0.0)


@contextmanager
def without_fast_path() -> Iterator[None]:
    """Use the implementation of attention that exports trace, within the block."""
    was_enabled = torch.backends.mha.get_fastpath_enabled()
    torch.backends.mha.set_fastpath_enabled(False)
    try:
        yield
    finally:
        torch.backends.mha.set_fastpath_enabled(was_enabled)


def _sizes(model: nn.Module, example: Example, axes: Mapping[Axis, str]) -> Iterator[Example]:
    """Yield the example, then with other lengths for each named axis in turn."""
    yield example
    for name in dict.fromkeys(axes.values()):
        group = [axis for axis in axes if axes[axis] == name]
        length = example.size(group[0])
        # A first axis may have the batch's length by coincidence: try without each, too.
        subsets = [tuple(group), *filter(None, combinations(group, len(group) - 1))]
        for size in sorted({1, length // 2, length + 3, 2 * length} - {0, length}):
            for subset in subsets:
                sized = example.resized(dict.fromkeys(subset, size))
                if outputs_for(model, sized):
                    yield sized
                    break


def _run_file(session: Any, probe: Example) -> Any:
    pairs = zip(session.get_inputs(), probe.copies(), strict=True)
    try:
        return session.run(None, {each.name: tensor.numpy() for each, tensor in pairs})
    except Exception as error:  # onnxruntime's errors have no common base
        raise TaskError(f"the ONNX model fails for {probe}: {reason_of(error)}") from error


def _difference(
    ours: NDArray[Any], theirs: NDArray[Any], tolerance: tuple[float, float], slack: float = 0.0
) -> str:
    """Describe how two outputs differ by more than the tolerance and ``slack``; empty if not."""
    # With squeeze(), PyTorch drops the axis of a batch of one, which a graph may keep.
    if ours.squeeze().shape != theirs.squeeze().shape:
        return f"has shape {list(theirs.shape)} instead of {list(ours.shape)}"
    is_defined = ~np.isnan(ours.ravel())
    ours, theirs = (each.ravel()[is_defined].astype(np.float64) for each in (ours, theirs))
    # Rounding errors grow with an output's scale, even in the values that are close to zero.
    # The lower quartile ignores the huge values of masked logits.
    finite = np.abs(ours[np.isfinite(ours)])
    scale = np.quantile(finite, 0.25, method="lower") if finite.size else 1.0
    relative, absolute = tolerance
    is_wrong = ~np.isclose(theirs, ours, relative, absolute * max(1.0, float(scale)) + slack)
    if not is_wrong.any():
        return ""
    if np.isnan(theirs).any():
        return "has NaN where PyTorch has a number"
    if np.isinf(theirs[is_wrong]).any():
        return "is infinite where PyTorch is not"
    return f"differs by up to {np.abs(ours[is_wrong] - theirs[is_wrong]).max():.3g}"
