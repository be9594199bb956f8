"""Proposes places for the new units of wider layers.

Any placement will do that the layers before and behind a unit agree on. One axis may hold several
layers' units, as after a concatenation or in an LSTM's gates, so a comparison of both models
decides between the proposals.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import islice, product

from torch import nn

from hetertrain._task.conversion.axes import AxisMove
from hetertrain._task.conversion.report import HOOK, refusal
from hetertrain._task.conversion.watching import Axis
from hetertrain._task.tensors import COMPILED

PROPOSALS_MAX = 128
Lengths = tuple[int, int]
"""Of an axis in the old and in the new model."""


def proposals(model: nn.Module, changed: Mapping[Axis, Lengths]) -> Iterator[dict[Axis, AxisMove]]:
    """Yield moves for all ``changed`` axes, the most likely first.

    Raises:
        TaskError: an axis has shrunk.
    """
    for (name, axis), (old, new) in sorted(changed.items()):
        if new < old:
            problem = f"axis {axis} of tensor {name!r} has shrunk from {old} to {new}"
            raise refusal(problem, f"Choose its entries in {HOOK}, or delete it there")
    keys = {axis: (lengths, _gates(model, axis)) for axis, lengths in changed.items()}
    groups = sorted(set(keys.values()))
    layers = {(old // gates, new // gates) for (old, new), gates in groups}
    choices = [list(dict.fromkeys(_moves(*group, layers))) for group in groups]
    for chosen in islice(product(*choices), PROPOSALS_MAX):
        yield {axis: chosen[groups.index(key)] for axis, key in keys.items()}


def check_plain(
    model: nn.Module,
    changed: Mapping[Axis, Lengths],
    *,
    seen: Collection[str] = (),
    is_probed: bool = True,
) -> None:
    """Refuse the axes that no comparison has placed, unless each has one layer's units.

    ``seen`` names the tensors that one has placed. Unless ``is_probed``, any of the others could
    have signals or classes instead.
    """
    layers = {lengths for (_, axis), lengths in changed.items() if axis == 0}
    layers |= {
        (old // (n := _gates(model, a)), new // n) for a, (old, new) in changed.items() if not a[1]
    }
    for (name, axis), (old, new) in sorted(changed.items()):
        if name not in seen and ((old, new) not in layers or not is_probed):
            raise refusal(
                f"axis {axis} of tensor {name!r} has grown from {old} to {new}, and the old "
                "entries' places are unknown",
                f"Declare its signals or classes, if it has any, or convert it in {HOOK}",
            )


def _gates(model: nn.Module, axis: Axis) -> int:
    """Count the blocks that PyTorch's own layers stack along an axis."""
    prefix, _, name = axis[0].rpartition(".")
    module = {n.replace(COMPILED, ""): each for n, each in model.named_modules()}.get(prefix)
    if axis[1] or name.startswith("weight_hr"):
        return 1
    if isinstance(module, nn.LSTM | nn.LSTMCell):
        return 4
    is_stacked = isinstance(module, nn.MultiheadAttention) and name.startswith("in_proj")
    return 3 if is_stacked or isinstance(module, nn.GRU | nn.GRUCell) else 1


def _moves(lengths: Lengths, gates: int, layers: Collection[Lengths]) -> Iterator[AxisMove]:
    old, new = lengths
    yield _joined([(old // gates, new // gates)] * gates)
    for part in sorted(layers) if gates == 1 else ():
        count, rest = old // part[0], (old - part[0], new - part[1])
        if (count * part[0], count * part[1]) == lengths:
            yield _joined([part] * count)
        if rest in layers or rest[0] == rest[1] > 0:
            yield _joined([part, rest])


def _joined(parts: Sequence[Lengths]) -> AxisMove:
    """Return the move of an axis whose parts each grow at their end."""
    sources: list[int] = []
    start = 0
    for old, new in parts:
        sources += [*range(start, start + old), *[-1] * (new - old)]
        start += old
    return AxisMove("units", tuple(sources), start)
