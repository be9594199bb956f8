"""Gives values to the new entries of grown tensors, and to new layers.

A new signal or unit has no effect while the weights that read it are 0, and those weights still get
a gradient. All other new entries need their fresh values: units that begin equal stay equal, and a
standard deviation must not be 0. As in Net2Net (Chen, Goodfellow and Shlens, 2016), the grown model
thus begins with the old one's function.
"""

from collections.abc import Callable, Collection, Iterator, Mapping

import torch
from torch import Tensor, nn

from hetertrain._task.conversion.axes import AxisMove
from hetertrain._task.conversion.comparing import gap
from hetertrain._task.conversion.probe import ModelProbe, Tensors
from hetertrain._task.conversion.watching import Axis

CLASS_MARGIN = 2.0
"""A new class's logit begins this far below the mean of the old classes' logits."""
NOISE_SHARE = 0.01
"""This share of their fresh values tells entries apart that would otherwise be equal."""
UNCHANGED = 1e-6
"""Outputs that differ by less than this share are the same."""
DIRECTIONS = ("weight.original1", "weight_v")
"""Weight normalisation divides each row of these tensors by its length, which must not be 0."""


def place(
    built: Tensors, old: Tensors, moves: Mapping[Axis, AxisMove], weights: Collection[str]
) -> dict[str, Tensor]:
    """Return all of a model's tensors, with the old entries in their new places.

    New entries are 0 in the matrices among ``weights``, and fresh elsewhere.
    """
    found = dict(built)
    for name in old.keys() & built.keys():
        found[name] = old[name].to(built[name].dtype)
        own = [
            (axis, moves[name, axis]) for axis in range(old[name].dim()) if (name, axis) in moves
        ]
        for axis, move in own:
            found[name] = move.forward(found[name], axis)
        is_vector = sum(length > 1 for length in built[name].shape) < 2
        is_matrix = old[name].dim() > 1 and (not is_vector or "weight" in name)
        for axis, move in own:
            if not (name in weights and is_matrix) or (axis == 0 and name.endswith(DIRECTIONS)):
                found[name] = _with_fresh(found[name], built[name], axis, move)
    return found


def refresh(
    probe: ModelProbe,
    tensors: dict[str, Tensor],
    moves: Mapping[Axis, AxisMove],
    outputs: Callable[[Tensors], Iterator[Tensor]],
) -> dict[Axis, AxisMove]:
    """Give fresh values to the new entries whose values do not affect the ``outputs``, in place.

    Return the axes whose new entries must stay 0. Tensors are tried in the order of their use, so
    that a unit gets its incoming weights, and then the outgoing ones are seen to matter. A layer
    that ``forward`` does not use only gets the weights that its type shows to be incoming ones.
    """
    order = {name: place for place, name in enumerate(probe.used)}
    wanted, silent = list(outputs(tensors)), {}
    for name, axis in sorted(moves, key=lambda each: (order.get(each[0], len(order)), each)):
        move = moves[name, axis]
        fresh = _with_fresh(tensors[name], probe.built[name], axis, move)
        if move.kind == "classes" or torch.equal(fresh, tensors[name]):
            continue
        if name not in probe.seen:
            layer = probe.layer_of(name)
            if axis == _output_axis(layer):
                tensors[name] = fresh
            elif move.kind == "units" and not type(layer).__module__.startswith("torch."):
                tensors[name] = _with_fresh(fresh, torch.zeros_like(fresh), axis, move)
            continue
        found = outputs(tensors | {name: fresh})
        if all(gap(*pair) < UNCHANGED for pair in zip(wanted, found, strict=True)):
            tensors[name] = fresh
        else:
            silent[name, axis] = move
    return silent


def _output_axis(layer: nn.Module | None) -> int | None:
    if isinstance(layer, nn.Linear | nn.RNNBase | nn.RNNCellBase | nn.modules.conv._ConvNd):
        return int(getattr(layer, "transposed", False))
    return None


def add_noise(built: Tensors, tensors: dict[str, Tensor], silent: Mapping[Axis, AxisMove]) -> None:
    """Tell new units apart whose weights have all stayed 0, as they do before a LayerNorm."""
    for (name, axis), move in silent.items():
        if move.kind == "units":
            noisy = tensors[name] + NOISE_SHARE * built[name]
            tensors[name] = _with_fresh(tensors[name], noisy, axis, move)


def fill_classes(
    built: Tensors, tensors: dict[str, Tensor], moves: Mapping[Axis, AxisMove]
) -> None:
    """Give new classes the mean of the old ones' weights, and a lower bias, in place.

    The mean of logits never exceeds their maximum, so a new class wins on no input at first.
    """
    for (name, axis), move in moves.items():
        if move.kind != "classes":
            continue
        tensors[name] = own = _with_fresh(tensors[name], built[name], axis, move)
        for entry, peers in move.peers.items():
            mean = own.index_select(axis, torch.tensor(peers)).mean(axis)
            noise = NOISE_SHARE * own.select(axis, entry) if len(move.peers) > 1 else 0
            own.select(axis, entry).copy_(mean + noise - CLASS_MARGIN * name.endswith("bias"))


def silence(
    probe: ModelProbe,
    tensors: dict[str, Tensor],
    new: Collection[str],
    old: Collection[str],
    number: int,
) -> list[str]:
    """Zero the last layer of each new side branch, such as a residual block; name those layers.

    A layer is on a side branch if all tensors of the ``old`` model still have a gradient from
    the output ``number`` without it. It must keep a gradient itself, or it would never learn.
    """
    layers = dict.fromkeys(name.rpartition(".")[0] for name in probe.used if name in new)
    silenced, reached = list[str](), probe.reach(tensors, number)
    for layer in reversed(layers):
        own = {name for name in new if name.rpartition(".")[0] == layer}
        if own & reached:
            zeros = {name: torch.zeros_like(tensors[name]) for name in own}
            after = probe.reach(tensors | zeros, number)
            if after >= reached & {*old, *own} and reached & {*old}:
                tensors |= zeros
                silenced, reached = [layer or min(own), *silenced], after
    return silenced


def _with_fresh(tensor: Tensor, fresh: Tensor, axis: int, move: AxisMove) -> Tensor:
    entries = (move.index < 0).nonzero()[:, 0]
    return tensor.index_copy(axis, entries, fresh.index_select(axis, entries))
