"""Runs a model with given tensors, and finds which of their entries belong to an input or output.

NaN spreads to whatever is computed from it. If some signals are NaN, the gradient is NaN in the
weights that read them. If the gradient of some classes is NaN, so is that of the weights that score
them. This holds for any kind of layer. The positions of an axis are marked by the bits of their
numbers, so that n positions take 2·log2(n) passes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import islice
from math import nan
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree

from hetertrain._export.inputs import Example
from hetertrain._export.processor import on_processor
from hetertrain._task.conversion.report import refusal
from hetertrain._task.tensors import COMPILED, is_plain

Tensors = Mapping[str, Tensor]
Axis = tuple[str, int]
"""A tensor's name, and one of its dimensions."""
Owners = dict[Axis, Tensor]
"""For each entry of an axis, the one position of a ``ModelAxis`` that it belongs to, or else -1."""
STATISTICS = ("running_mean", "running_var")
"""PyTorch computes no gradient for these."""
GATES = frozenset({"relu", "relu6", "hardtanh", "hardswish", "hardsigmoid", "clamp", "threshold"})
"""Functions that stop even a gradient of NaN where they are flat."""
SCALES = (1.0, 0.1, 30.0)
"""Of the noise that is added to the example input, which often has only zeros."""


@dataclass(frozen=True, slots=True)
class ModelAxis:
    """An axis of one of a model's inputs or outputs."""

    is_input: bool
    number: int
    axis: int
    length: int


class ModelProbe:
    """A model in eval mode, with random inputs. No method changes the model's tensors."""

    def __init__(self, model: nn.Module, inputs: Any) -> None:
        """Raise a ``TaskError`` if ``inputs`` is no example input, or gives no finite output."""
        self.model, self._example = model, Example.of(model, inputs)
        own = dict(model.named_parameters()) | dict(model.named_buffers())
        for prefix, module in model.named_modules():
            held = {n: t for n, t in vars(module).items() if torch.is_tensor(t) and t.is_leaf}
            own |= {f"{prefix}.{name}".lstrip("."): each for name, each in held.items()}
        self._names = {n.replace(COMPILED, ""): n for n in own if is_plain(n, own[n])}
        self.built = {name: own[full].detach() for name, full in self._names.items()}
        """The model's tensors, including those outside its ``state_dict``."""
        self.used: dict[str, None] = {}
        """The names of those that ``forward`` uses, in the order of their first use."""
        self.draws = [each for each in self._draws() if _is_finite(self.run(self.built, each))]
        if not self.draws:
            raise refusal("the model gives no finite output for values near those of inputs()")
        self.outputs = self.run(self.built, self.draws[0])

    def _draws(self) -> Iterator[list[Tensor]]:
        generator = torch.Generator().manual_seed(0)
        for scale in SCALES:
            for draw in (torch.randn, torch.rand):  # Some models take only positive values.
                yield [
                    each + scale * draw(each.shape, generator=generator).to(each.dtype)
                    if each.is_floating_point()
                    else each
                    for each in self._example.copies()
                ]

    def add_draws(self, site: ModelAxis, centre: Tensor) -> None:
        """Add random inputs around ``centre``, which has one value for each position of a site."""
        for draw in islice(self._draws(), 0, None, 2):
            shape = [-1 if axis == site.axis else 1 for axis in range(draw[site.number].dim())]
            draw[site.number] += centre.reshape(shape)
            if _is_finite(self.run(self.built, draw)):
                self.draws.append(draw)

    def run(
        self,
        tensors: Tensors,
        inputs: Sequence[Tensor],
        logits: Collection[int] = (),
        *,
        is_open: bool = False,
    ) -> list[Tensor]:
        """Return the model's float outputs with ``tensors``, which may have other shapes.

        A softmax over an axis whose length is in ``logits`` is left out, because it mixes classes.
        ``is_open``: NaN passes through everything, in both directions.
        """
        # A model may write to its buffers and inputs.
        given = {n: each if each.requires_grad else each.clone() for n, each in tensors.items()}
        call = self._example.arguments([each.clone() for each in inputs])
        watch = _Watch(
            {id(each): name for name, each in given.items()}, self.used, logits, is_open=is_open
        )
        with torch.random.fork_rng([]):
            torch.default_generator.manual_seed(0)
            with watch:
                named = {self._names[name]: each for name, each in given.items()}
                result = torch.func.functional_call(self.model, named, *call)
        leaves = _pytree.tree_leaves(result)
        return [each for each in leaves if torch.is_tensor(each) and each.is_floating_point()]

    def sites(self, *, is_input: bool) -> list[ModelAxis]:
        """List the axes of the float inputs, or of the outputs, other than the first of each."""
        return [
            ModelAxis(is_input, number, axis, each.shape[axis])
            for number, each in enumerate(self.draws[0] if is_input else self.outputs)
            for axis in range(1, each.dim())
            if each.is_floating_point()
        ]

    def owners(self, site: ModelAxis) -> Owners:
        """Return the tensors' axes that have entries of their own for each position of a site."""
        if site.is_input:
            found = _decode(site.length, lambda marked: self._readers(site, marked))
            readers = dict(found)
            found |= _decode(site.length, lambda marked: self._before(readers, marked))
        else:
            found = _decode(site.length, lambda marked: self._writers(site, marked))
        for (name, axis), owners in list(found.items()):
            for statistic in (name.removesuffix("weight") + each for each in STATISTICS):
                if statistic in self.built:
                    found[statistic, axis] = owners
        return found

    def reading(self, site: ModelAxis, position: int) -> set[str]:
        """Name the tensors that multiply something computed from one position of an input."""
        found = self._readers(site, torch.tensor([position]))
        return {name for name, each in found.items() if each.isnan().any()}

    def _readers(self, site: ModelAxis, marked: Tensor) -> Tensors:
        """Return gradients that are NaN where a tensor multiplies one of the marked inputs."""
        leaves, inputs = self._leaves(self.built), list(self.draws[0])
        source = inputs[site.number].index_fill(site.axis, marked, nan).requires_grad_()
        inputs[site.number] = source
        total = _total(self.run(leaves, inputs, is_open=True))
        for node in _nodes_between(source, total):
            node.register_prehook(lambda given: tuple(map(_ones_like, given)))
        return _gradients(total, leaves)

    def _before(self, readers: Owners, marked: Tensor) -> Tensors:
        """Return gradients that are NaN where a tensor feeds the readers of the marked inputs."""
        leaves = self._leaves(self.built)
        total = _total(self.run(leaves, self.draws[0], is_open=True))
        for (name, axis), owners in readers.items():
            # Only the backward pass sees this change.
            leaves[name].data.index_fill_(axis, torch.isin(owners, marked).nonzero()[:, 0], nan)
        return _gradients(total, leaves)

    def _writers(self, site: ModelAxis, marked: Tensor) -> Tensors:
        """Return gradients that are NaN where a tensor affects one of the marked outputs."""
        leaves = self._leaves(self.built)
        output = self.run(leaves, self.draws[0], {site.length}, is_open=True)[site.number]
        return _gradients(nan * output.index_select(site.axis, marked).sum(), leaves)

    def reach(self, tensors: Tensors, number: int | None = None) -> set[str]:
        """Name the tensors that have a gradient other than 0 from one output, or from any."""
        leaves, generator = self._leaves(tensors), torch.Generator().manual_seed(0)
        outputs = self.run(leaves, self.draws[0])
        chosen = outputs if number is None else [outputs[number]]
        total = _total([each * torch.rand(each.shape, generator=generator) for each in chosen])
        return {name for name, each in _gradients(total, leaves).items() if each.any()}

    def _leaves(self, tensors: Tensors) -> dict[str, Tensor]:
        return {
            name: each.clone().requires_grad_(
                each.is_floating_point() and not name.endswith(STATISTICS)
            )
            for name, each in tensors.items()
        }


@contextmanager
def probing(model: nn.Module, inputs: Any) -> Iterator[ModelProbe]:
    """Give a probe of a model, and afterwards restore the modes of its layers."""
    with ExitStack() as undo:
        for module in model.modules():
            undo.callback(setattr, module, "training", module.training)
        undo.enter_context(on_processor(model))
        undo.enter_context(torch.enable_grad())
        # oneDNN's fused recurrent layers would hide their single steps.
        undo.callback(setattr, torch.backends.mkldnn, "enabled", torch.backends.mkldnn.enabled)
        torch.backends.mkldnn.enabled = False  # type: ignore[assignment]  # it is a property
        is_compiled = any(COMPILED in name for name in model.state_dict())
        if is_compiled:
            undo.enter_context(torch.compiler.set_stance("force_eager"))
        yield ModelProbe(model.eval(), inputs)


class _Watch(TorchFunctionMode):
    """Records which tensors are used, and leaves out the functions that would spoil a probe."""

    def __init__(
        self,
        names: Mapping[int, str],
        used: dict[str, None],
        logits: Collection[int],
        *,
        is_open: bool,
    ) -> None:
        super().__init__()
        self._names, self._used, self._logits = names, used, logits
        self._is_open = is_open

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = getattr(func, "__name__", ""), kwargs or {}
        if name != "__get__":
            ids = map(id, _pytree.tree_leaves((args, kwargs)))
            self._used |= {self._names[each]: None for each in ids if each in self._names}
        if self._is_open and args and name.rstrip("_") in GATES and args[0].is_floating_point():
            return func(args[0].detach().clone(), *args[1:], **kwargs) + (
                args[0] - args[0].detach()
            )
        if self._is_open and args and name == "nan_to_num":
            return torch.where(args[0].isnan(), args[0], func(*args, **kwargs))
        if self._is_open and name == "_weight_norm":  # The norm would spread NaN along each row.
            return args[0] * args[1]
        if name in ("softmax", "log_softmax") and args:
            dim = args[1] if len(args) > 1 else kwargs.get("dim")
            if args[0].shape[-1 if dim is None else dim] in self._logits:
                return args[0]
        return func(*args, **kwargs)


def _decode(length: int, gradients: Callable[[Tensor], Tensors]) -> Owners:
    """Mark positions by each bit of their numbers, and read the owners from the NaN gradients."""
    positions, hits = torch.arange(length), []
    for bit in range((length - 1).bit_length()):
        clear, is_set = (_hits(gradients(positions[positions >> bit & 1 == v])) for v in (0, 1))
        hits.append(
            {a: torch.where(clear[a] ^ is_set[a], is_set[a] << bit, -length) for a in clear}
        )
        if not any((each >= 0).any() for each in hits[-1].values()):
            return {}
    axes = hits[0] if hits else ()
    owners = {axis: torch.stack([each[axis] for each in hits]).sum(0).clamp(-1) for axis in axes}
    return {axis: each for axis, each in owners.items() if torch.isin(positions, each).all()}


def _hits(gradients: Tensors) -> dict[Axis, Tensor]:
    return {
        (name, axis): _has_nan(each, axis)
        for name, each in gradients.items()
        for axis in range(each.dim() if each.numel() else 0)
    }


def _has_nan(tensor: Tensor, axis: int) -> Tensor:
    """Tell for each entry of an axis whether it has a NaN. A maximum finds that without a copy."""
    others = [each for each in range(tensor.dim()) if each != axis]
    return (tensor.amax(others) if others else tensor).isnan()


def _gradients(total: Tensor, leaves: Tensors) -> Tensors:
    wanted = {name: each for name, each in leaves.items() if each.requires_grad}
    if not total.requires_grad:
        return {}
    found = torch.autograd.grad(total, list(wanted.values()), allow_unused=True)
    return {name: each for name, each in zip(wanted, found, strict=True) if each is not None}


def _nodes_between(source: Tensor, total: Tensor) -> set[Any]:
    """Return the nodes of the backward graph that compute activations from ``source``."""
    users: dict[Any, list[Any]] = {}
    waiting: list[Any] = [total.grad_fn] if total.grad_fn else []
    while waiting:
        node = waiting.pop()
        for earlier in filter(None, (each for each, _ in node.next_functions)):
            waiting += [earlier] * (earlier not in users)
            users.setdefault(earlier, []).append(node)
    found: set[Any] = set()
    waiting = [node for node in users if getattr(node, "variable", None) is source]
    while waiting:
        waiting += (later := set(users.get(waiting.pop(), ())) - found)
        found |= later
    return found


def _total(outputs: Sequence[Tensor]) -> Tensor:
    return sum((each.sum() for each in outputs), torch.zeros(()))


def _ones_like(gradient: Tensor | None) -> Tensor | None:
    return None if gradient is None else torch.ones_like(gradient)


def _is_finite(outputs: Sequence[Tensor]) -> bool:
    return bool(outputs) and all(each.isfinite().all() for each in outputs)
