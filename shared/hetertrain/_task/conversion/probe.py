"""Runs a model with given tensors, and finds which of their entries belong to an input or output.

NaN spreads to whatever is computed from it. If some signals are NaN, the gradient is NaN in the
weights that read them. If the gradient of some classes is NaN, so is that of the weights that score
them. This holds for any kind of layer. The positions of an axis are marked by the bits of their
numbers, so that n positions take 2·log2(n) passes.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice, takewhile
from math import nan
from operator import eq
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.utils import _pytree

from hetertrain._export.inputs import Example
from hetertrain._export.processor import on_processor
from hetertrain._task.attributes import AttributeCopy
from hetertrain._task.conversion.report import refusal
from hetertrain._task.conversion.watching import Axis, Ids, Lookups, Watch
from hetertrain._task.device import forked_rng
from hetertrain._task.tensors import COMPILED, is_plain

Tensors = Mapping[str, Tensor]
Owners = dict[Axis, Tensor]
"""For each entry of an axis, the one position of a ``ModelAxis`` that it belongs to, or else -1."""
STATISTICS = ("running_mean", "running_var")
"""PyTorch computes no gradient for these."""
SCALES = (1.0, 0.1, 30.0)
"""Of the noise that is added to the example input, which often has only zeros."""


@dataclass(frozen=True, slots=True)
class ModelAxis:
    """An axis of one of a model's inputs or outputs."""

    is_input: bool
    number: int
    axis: int
    length: int


@dataclass(frozen=True, slots=True)
class View:
    """One way to run a model."""

    is_training: bool = False
    """PyTorch's own layers stay in eval mode, in which they use the same tensors without chance."""
    stand_ins: Mapping[str, str] = field(default_factory=dict)
    """The tensors of a copy of the network, by the names of those whose places they take."""


class ModelProbe:
    """A model with random inputs. No method changes the model's tensors or attributes.

    The model runs in eval mode, in training mode if that differs, and with each copy of its
    network in the original's place. The outputs of these views are numbered one after the other.
    """

    def __init__(self, model: nn.Module, inputs: Any) -> None:
        """Raise a ``TaskError`` if ``inputs`` is no example input, or gives no finite output."""
        self.model, self._example = model, Example.of(model, inputs)
        own = dict(model.named_parameters()) | dict(model.named_buffers())
        self.layers = {n.replace(COMPILED, ""): each for n, each in model.named_modules()}
        for prefix, module in model.named_modules():
            held = {n: t for n, t in vars(module).items() if torch.is_tensor(t) and t.is_leaf}
            own |= {f"{prefix}.{name}".lstrip("."): each for name, each in held.items()}
        self._names = {n.replace(COMPILED, ""): n for n in own if is_plain(n, own[n])}
        self.built = {name: own[full].detach() for name, full in self._names.items()}
        """The model's tensors, including those outside its ``state_dict``."""
        self.used: dict[str, None] = {}
        """The names of those that ``forward`` uses, in the order of their first use."""
        self.views, self._owners = [View()], dict[ModelAxis, Owners]()
        self.draws = list(filter(self._takes, self._draws()))
        if not self.draws:
            self.run(self.built, self._example.copies())  # The task's own exception says more.
            raise refusal("the model gives no finite output for values near those of inputs()")
        self.outputs = self.run(self.built, self.draws[0])
        self.places = [(0, number) for number in range(len(self.outputs))]
        """For each output, its view's position, and its own among that view's outputs."""
        self.counterparts = {number: number for number in range(len(self.outputs))}
        """For the outputs of each view that returns what eval mode does, those of eval mode."""
        self.seen_in_eval = self._connected(self.views[0])
        self.seen = set(self.seen_in_eval)
        """The names of the tensors from which any view computes an output."""
        copies = _copies(self.built, self.built.keys() - self.seen)
        for view in (*(View(stand_ins=each) for each in copies), View(is_training=True)):
            with suppress(Exception):  # In training mode, a model may need labels.
                self._add_view(view)
        self.lookups = self._lookups()
        """The axes that ids in the inputs choose from, as ``Lookups.found`` has them."""

    def _add_view(self, view: View) -> None:
        """Add a view, if it gives new outputs, and always the same finite ones."""
        plain, found = (self.run(self.built, self.draws[0], view=v) for v in (self.views[0], view))
        is_alike = [each.shape for each in found] == [each.shape for each in plain]
        seen = self._connected(view)
        if is_alike and seen <= self.seen and all(map(torch.equal, found, plain, strict=True)):
            return
        again, *others = (self.run(self.built, each, view=view) for each in self.draws)
        if all(map(_is_finite, (found, *others))) and all(
            map(torch.equal, found, again, strict=True)
        ):
            self.counterparts |= {len(self.outputs) + i: i for i in range(len(found) * is_alike)}
            self.places += [(len(self.views), number) for number in range(len(found))]
            self.views.append(view)
            self.outputs += found
            self.seen |= seen

    def _connected(self, view: View) -> set[str]:
        leaves = self._leaves(self.built)
        outputs = self.run(leaves, self.draws[0], view=view, is_open=True)
        found = set(_gradients(_total(outputs), leaves))
        layers = {name.rpartition(".")[0] for name in found}
        # A tensor without a gradient counts with its layer, as BatchNorm's statistics do.
        others = (name for name, each in leaves.items() if not each.requires_grad)
        return found | {n for n in others if n in self.used and n.rpartition(".")[0] in layers}

    def _takes(self, draw: Sequence[Tensor]) -> bool:
        try:
            return _is_finite(self.run(self.built, draw))
        except Exception:  # The model defines its domain, as with an id among its signals.
            return False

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
            if self._takes(draw):
                self.draws.append(draw)

    def run(
        self,
        tensors: Tensors,
        inputs: Sequence[Tensor],
        logits: Collection[int] = (),
        *,
        view: View | None = None,
        ids: Ids | None = None,
        is_open: bool = False,
    ) -> list[Tensor]:
        """Return the float outputs of one view, or of all, with ``tensors`` of any shapes.

        A softmax over an axis whose length is in ``logits`` is left out, because it mixes classes.
        ``ids`` replace those of some lookups, which then have no gradient. With ``is_open``, NaN
        passes through everything else, in both directions.
        """
        found: list[Tensor] = []
        for each in self.views if view is None else [view]:
            given, names = self._given(tensors, each)
            watch = Watch(names, logits, ids or {}, is_open=is_open)
            found += self._call(given, [tensor.clone() for tensor in inputs], each, watch)
            self.used |= watch.used
        return found

    def _lookups(self) -> dict[Axis, set[int]]:
        found: dict[Axis, set[int]] = {}
        for view in self.views:
            given, names = self._given(self.built, view)
            inputs = [each.clone() for each in self.draws[0]]
            self._call(given, inputs, view, lookups := Lookups(names, inputs))
            found |= lookups.found
        return found

    def _given(self, tensors: Tensors, view: View) -> tuple[Tensors, dict[int, str]]:
        """Return the tensors for a call, which may write to them, and their names by ``id``."""
        own = {n: each if each.requires_grad else each.clone() for n, each in tensors.items()}
        given = {self._names[name]: own[view.stand_ins.get(name, name)] for name in own}
        return given, {id(each): name for name, each in own.items()}

    def _call(
        self, given: Tensors, inputs: Sequence[Tensor], view: View, watch: Watch | Lookups
    ) -> list[Tensor]:
        attributes = AttributeCopy(self.layers.values())
        for each in self.layers.values() if view.is_training else ():
            is_own = type(each).__module__.startswith("torch.") or isinstance(each, _NormBase)
            each.training = not is_own
        try:
            with forked_rng(None, 0), watch:
                call = self._example.arguments(inputs)
                result = torch.func.functional_call(self.model, dict(given), *call)
        finally:
            attributes.restore()
            for each in self.layers.values():
                each.training = False
        leaves = _pytree.tree_leaves(result)
        return [each for each in leaves if torch.is_tensor(each) and each.is_floating_point()]

    def layer_of(self, name: str) -> nn.Module | None:
        """Return the module that holds a tensor."""
        return self.layers.get(name.rpartition(".")[0])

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
        if site in self._owners:
            return self._owners[site]
        found = {} if site.is_input else _decode(site.length, partial(self._writers, site))
        for view in self.views if site.is_input else ():
            readers = _decode(site.length, partial(self._readers, site, view))
            found = readers | _decode(site.length, partial(self._before, readers, view)) | found
        for (name, axis), owners in list(found.items()):
            for statistic in (name.removesuffix("weight") + each for each in STATISTICS):
                if statistic in self.built:
                    found[statistic, axis] = owners
        return self._owners.setdefault(site, found)

    def touching(self, site: ModelAxis, position: int) -> set[str]:
        """Name the tensors that read one position of an input, or that write one of an output."""
        marked = torch.tensor([position])
        if site.is_input:
            found = [self._readers(site, view, marked) for view in self.views]
        else:
            found = [self._writers(site, marked)]
        return {name for each in found for name in each if each[name].isnan().any()}

    def _readers(self, site: ModelAxis, view: View, marked: Tensor) -> Tensors:
        """Return gradients that are NaN where a tensor multiplies one of the marked inputs."""
        leaves, inputs = self._leaves(self.built), list(self.draws[0])
        source = inputs[site.number].index_fill(site.axis, marked, nan).requires_grad_()
        inputs[site.number] = source
        total = _total(self.run(leaves, inputs, view=view, is_open=True))
        for node in _nodes_between(source, total):
            node.register_prehook(lambda given: tuple(map(_ones_like, given)))
        return _gradients(total, leaves)

    def _before(self, readers: Owners, view: View, marked: Tensor) -> Tensors:
        """Return gradients that are NaN where a tensor feeds the readers of the marked inputs."""
        leaves = self._leaves(self.built)
        total = _total(self.run(leaves, self.draws[0], view=view, is_open=True))
        for (name, axis), owners in readers.items():
            # Only the backward pass sees this change.
            leaves[name].data.index_fill_(axis, torch.isin(owners, marked).nonzero()[:, 0], nan)
        return _gradients(total, leaves)

    def _writers(self, site: ModelAxis, marked: Tensor) -> Tensors:
        """Return gradients that are NaN where a tensor affects one of the marked outputs."""
        leaves, (view, number) = self._leaves(self.built), self.places[site.number]
        # A head may be tied to an embedding, whose gradient would mark the rows of the ids too.
        ids: Ids = {name: torch.tensor([0]) for name, _ in self.lookups}
        found = self.run(
            leaves, self.draws[0], {site.length}, view=self.views[view], ids=ids, is_open=True
        )
        return _gradients(nan * found[number].index_select(site.axis, marked).sum(), leaves)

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


def _copies(built: Tensors, unused: Collection[str]) -> list[dict[str, str]]:
    """Find copies of a network among its ``unused`` tensors, such as an average or a teacher.

    A task builds a copy with the original's random values. Each result maps the names of the
    original's tensors to those of one copy.
    """
    floats = [name for name, each in built.items() if each.is_floating_point() and each.numel()]
    found: list[dict[str, str]] = []

    def add(name: str, copy: str) -> None:
        if not any(copy in each.values() for each in found):
            found.extend([{}] * all(name in each for each in found))
            next(each for each in found if name not in each)[name] = copy

    for copy in (n for n in floats if n in unused and built[n].min() < built[n].max()):
        same = (n for n in floats if n not in unused and torch.equal(built[n], built[copy]))
        if original := next(same, ""):
            # Constants, such as BatchNorm's statistics, are known by their place in the copy.
            parts = zip(reversed(original.split(".")), reversed(copy.split(".")), strict=False)
            cut = len(".".join(part for part, _ in takewhile(lambda pair: eq(*pair), parts)))
            own, other = original[: len(original) - cut], copy[: len(copy) - cut]
            for name in (n for n in built if n.startswith(own) and n not in unused):
                each = other + name.removeprefix(own)
                if each in unused and torch.equal(built[name], built[each]):
                    add(name, each)
    return found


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
