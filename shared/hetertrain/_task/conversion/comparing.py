"""Compares a converted model's outputs with those of the old one.

The old model's code is not at hand, and a file has none. The new code runs in its place, with the
old tensors in their old shapes, and with inputs that have only the old signals in their old order.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from math import inf

import torch
from torch import Tensor, nn

from hetertrain._task.conversion.axes import Moves
from hetertrain._task.conversion.probe import ModelProbe, Tensors, View
from hetertrain._task.conversion.watching import Ids
from hetertrain._task.tensors import COMPILED

TOLERANCE = 1e-4
"""Of the largest output. Sums in another order round differently."""


def old_tensors(
    probe: ModelProbe, old: Tensors, converted: Tensors, moves: Moves
) -> dict[str, Tensor]:
    """Return all tensors of the old model. Those that its file lacks come from the new one."""
    by_length = {len(m.sources): m for m in moves.tensors.values() if m.kind == "units"}
    found = {}
    for name, each in converted.items():
        found[name] = old[name].to(each.dtype) if name in old else each
        for axis, length in enumerate(each.shape):
            if name not in old and (move := moves.tensors.get((name, axis), by_length.get(length))):
                found[name] = move.back(found[name], axis)
    # Nothing can stand in for a removed signal, so the old model ignores it too.
    trained = {name.replace(COMPILED, "") for name, _ in probe.model.named_parameters()}
    for (name, axis), move in moves.tensors.items():
        if move.kind == "signals" and move.removed and name in trained:
            found[name] = found[name].index_fill(axis, torch.tensor(move.removed), 0)
    return found


def difference(
    probe: ModelProbe, old: Tensors, converted: Tensors, moves: Moves, numbers: Collection[int]
) -> float | None:
    """Return the largest difference in the old outputs, as a share of the largest of them.

    ``numbers`` are the outputs to compare. None: the new code cannot run the old model.
    """
    # Eval mode's outputs come first, and can be compared even if the old model fails in training.
    view = None if any(probe.places[each][0] for each in numbers) else probe.views[0]
    expected = run_old(probe, old_tensors(probe, old, converted, moves), moves, view)
    if expected is None:
        return None
    worst = 0.0
    for wanted, found in zip(expected, run_new(probe, converted, moves, view), strict=True):
        for number in numbers:
            before, now = wanted[number], found[number]
            for site, move in moves.sites.items():
                if not site.is_input and site.number == number:
                    if before.shape[site.axis] != move.old_length:
                        return None
                    before = before.index_select(site.axis, move.index[move.kept])
            if before.dim() != now.dim() or any(
                map(int.__gt__, before.shape, now.shape, strict=True)
            ):
                return None
            worst = max(worst, gap(before, now[tuple(map(slice, before.shape))]))
    return worst


def run_new(
    probe: ModelProbe, tensors: Tensors, moves: Moves, view: View | None = None
) -> Iterator[list[Tensor]]:
    """Yield the new model's outputs for each draw, without those of new signals and classes."""
    for number, draw in enumerate(probe.draws):
        ids = _ids(probe, moves, number, is_old=False)
        found = probe.run(tensors, draw, moves.class_counts, view=view, ids=ids)
        for site, move in moves.sites.items():
            if not site.is_input and site.number < len(found):
                found[site.number] = found[site.number].index_select(site.axis, move.kept)
        yield found


def _ids(probe: ModelProbe, moves: Moves, draw: int, *, is_old: bool) -> Ids:
    """Return the ids of the kept names, for the lookups that follow them. Each draw starts with
    another name, because an example input may have few ids.
    """
    found: dict[str | int, Tensor] = {}
    for axis in probe.lookups.keys() & moves.tensors.keys():
        if (move := moves.tensors[axis]).kind != "units" and len(kept := move.kept):
            kept = kept.roll(draw * -(len(kept) // -len(probe.draws)))
            found[axis[0]] = found[len(move.sources)] = move.index[kept] if is_old else kept
    return found


def gap(wanted: Tensor, found: Tensor) -> float:
    """Return the largest difference of two tensors, as a share of the first's largest value."""
    if wanted.shape != found.shape:
        return inf
    if not wanted.numel():
        return 0.0
    share = (wanted - found).abs().max().double() / wanted.abs().max().double().clamp(1e-30)
    return float(share.nan_to_num(inf, inf))


def run_old(
    probe: ModelProbe, tensors: Tensors, moves: Moves, view: View | None = None
) -> list[list[Tensor]] | None:
    """Return the old model's outputs for each draw, or None if the new code cannot run it."""
    draws = [list(each) for each in probe.draws]
    for site, move in moves.sites.items():
        for draw in draws if site.is_input else ():
            draw[site.number] = move.back(draw[site.number], site.axis)
    logits = {move.old_length for site, move in moves.sites.items() if not site.is_input}
    every = (*moves.tensors.values(), *moves.sites.values())
    lengths = {len(move.sources): move.old_length for move in every}
    named = {len(m.sources): m.old_length for m in moves.sites.values()}
    # A model may keep its sizes as attributes. Wrong guesses fail, or show as a difference.
    for sizes in ({}, named, lengths, _shifted(moves)):
        with suppress(Exception), _resized(probe.model, tensors, sizes):
            return [
                probe.run(tensors, draw, logits, view=view, ids=_ids(probe, moves, i, is_old=True))
                for i, draw in enumerate(draws)
            ]
    return None


def _shifted(moves: Moves) -> dict[int, int]:
    """Return the old number of classes by the new one, with and without a box's values."""
    return {
        site.length - others: move.old_length - others
        for site, move in moves.sites.items()
        for others in (0, 1, 4, 5)
        if not site.is_input and move.old_length > others
    }


@contextmanager
def _resized(model: nn.Module, tensors: Tensors, sizes: Mapping[int, int]) -> Iterator[None]:
    """Give PyTorch's layers the sizes of ``tensors``, and replace ``sizes`` in other modules."""
    with ExitStack() as undo:
        for prefix, module in model.named_modules():
            start = f"{prefix}.".replace(COMPILED, "").lstrip(".")
            shapes = {
                n: tensors[start + n].shape for n in module._parameters if start + n in tensors
            }
            for name, value in _sizes_of(module, shapes, sizes).items():
                undo.callback(setattr, module, name, getattr(module, name))
                setattr(module, name, value)
        yield


def _sizes_of(
    module: nn.Module, shapes: Mapping[str, Sequence[int]], sizes: Mapping[int, int]
) -> Mapping[str, object]:
    if isinstance(module, nn.RNNBase) and "weight_ih_l0" in shapes:
        rows, columns = shapes["weight_ih_l0"]
        gates = len(module.get_parameter("weight_ih_l0")) // module.hidden_size
        return {"input_size": columns, "hidden_size": rows // gates}
    if isinstance(module, nn.LayerNorm) and "weight" in shapes:
        return {"normalized_shape": tuple(shapes["weight"])}
    if isinstance(module, nn.MultiheadAttention) and "in_proj_weight" in shapes:
        return {"embed_dim": shapes["in_proj_weight"][1]}
    if isinstance(module, nn.modules.conv._ConvNd) and module.groups == module.in_channels > 1:
        return {"groups": module.groups * shapes["weight"][0] // len(module.weight)}
    if type(module).__module__.startswith("torch."):
        return {}
    return {
        n: sizes[each] for n, each in vars(module).items() if type(each) is int and each in sizes
    }
