"""A model cut into stages, one for each rank, on PyTorch's 1F1B schedules.

PyTorch's pipelines take micro-batches of one fixed shape, find that shape by running uninitialised
tensors through BatchNorm, and let tied weights drift apart. So ``Stage`` keeps a schedule for each
shape, declares the shapes itself, and sums the gradients of tied weights.

The schedules exchange CPU tensors over Gloo, even between GPUs. In PyTorch 2.13, Schedule1F1B
answers a batched send with a single receive, and by default NCCL runs these two on different
communicators.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, lru_cache
from math import isfinite
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B, ScheduleInterleaved1F1B

from hetertrain._task.buffer_copy import BufferCopy
from hetertrain.site import batches, ranks
from hetertrain.site.batches import Batch, Keep, Loss, Value
from hetertrain.site.devices import CPU
from hetertrain.site.plan import Plan, overlaps
from hetertrain.site.profile import plan_node
from hetertrain_core.base.errors import SettingsError, TrainError

SCHEDULES_MAX = 3
"""A full batch needs one, and a short batch up to two. Each has its own receive buffers."""


@ranks.watched()
def pipeline(
    model: nn.Module,
    layers: Iterable[nn.Module],
    loss: Loss,
    example: Batch,
    *,
    micro_batches: int | None = None,
    first: int | None = None,
    memory_bytes: float | None = None,
    plan: Plan | None = None,
) -> Stage:
    """Split a model into pipeline stages for the ranks. Call this function on every rank.

    The tensors of other ranks' stages are freed: in ``model`` they move to the meta device. A model
    that is built on the meta device takes all its weights from the job.

    Args:
        model: the whole model.
        layers: modules that compute ``model`` when they are called in order, and that hold all its
            trainable parameters.
        loss: a function ``loss(outputs, targets)`` that returns the mean over a batch's examples.
        example: a batch ``(inputs, targets)`` of the usual shape. Its values do not matter.
        micro_batches: the number of parts into which a step cuts such a batch. The default is 8, or
            fewer so that each part has two examples.
        first: the rank that has the data, and so must run the first stage. By default the planner
            chooses.
        memory_bytes: the memory that the planner may use on this rank, in place of its free memory.
            It cannot be combined with ``plan``.
        plan: a fixed assignment of layers to ranks. By default the ranks are profiled, and the
            planner makes one.

    Returns:
        This rank's ``Stage``, to be passed to ``site.join``.

    Raises:
        SettingsError: the layers are not the model's, or the plan does not fit.
        SiteError: a rank is lost.

    Example::

        import torch
        from hetertrain import site
        from torch import nn

        model = nn.Sequential(nn.Linear(8, 64), nn.ReLU(), nn.Linear(64, 1))
        example = torch.zeros(32, 8), torch.zeros(32, 1)
        stage = site.pipeline(model, list(model), nn.functional.mse_loss, example, first=0)
        optimizer = torch.optim.AdamW(stage.parameters())
    """
    ranks.init()
    layers = list(layers)
    _check_layers(model, layers)
    if not (size := batches.count_examples(*example)):
        raise SettingsError("example is empty: give a batch of the usual size")
    if plan is None:
        plan = plan_node(
            layers,
            loss,
            example,
            ranks.device(),
            micro_batches=micro_batches,
            first=first,
            memory_bytes=memory_bytes,
        )
    elif memory_bytes is not None:
        raise SettingsError("memory_bytes is for the planner: give it or a plan")
    else:
        _check_plan(plan, len(layers), micro_batches, first)
    return Stage(model, layers, loss, plan, -(-size // plan.micro_batches))


def _check_layers(model: nn.Module, layers: Sequence[nn.Module]) -> None:
    if not layers or not all(isinstance(layer, nn.Module) for layer in layers):
        raise SettingsError("layers must be one or more torch.nn.Module")
    chain = nn.ModuleList(layers)
    in_layers, in_model = set(chain.parameters()), set(model.parameters())
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and parameter not in in_layers:
            raise SettingsError(
                f"no layer holds the parameter {name!r}: add its layer, or freeze it"
            )
    for name, parameter in chain.named_parameters():
        if parameter not in in_model:
            raise SettingsError(f"parameter {name!r} of the layers is not one of the model's")
    saved = {id(each) for each in model.state_dict(keep_vars=True).values()}
    for name, buffer in chain.named_buffers():
        if buffer.is_meta and id(buffer) not in saved:
            raise SettingsError(
                f"buffer {name!r} of the layers is on the meta device, and no job has its values: "
                "build it on the CPU"
            )


def _check_plan(plan: Plan, num_layers: int, micro_batches: int | None, first: int | None) -> None:
    used, size = [each.rank for each in plan.stages], dist.get_world_size()
    if any(each != plan for each in ranks.all_gather(plan)):
        raise SettingsError("the ranks have different plans")
    if (covered := plan.stages[-1].stop) != num_layers:
        raise SettingsError(f"the plan has {covered} layers, and the model {num_layers}")
    if max(used) >= size:
        raise SettingsError(f"the plan uses rank {max(used)}, and the node has {size} ranks")
    if first not in (None, used[0]):
        raise SettingsError(f"first is {first}, but the plan begins on rank {used[0]}")
    if micro_batches not in (None, plan.micro_batches):
        raise SettingsError(
            f"micro_batches is {micro_batches}, not the plan's {plan.micro_batches}"
        )


def micro_batch_sizes(examples: int, size_max: int) -> list[int]:
    """Cut a batch into the fewest, most equal micro-batches of up to ``size_max`` examples.

    BatchNorm cannot train on one example, so with a ``size_max`` of 2 an odd batch gets one of 3.
    """
    count = -(-examples // size_max)
    if size_max > 1:
        count = max(1, min(count, examples // 2))
    size, larger = divmod(examples, count)
    return [size + 1] * larger + [size] * (count - larger)


class Stage:
    """One rank's part of a pipeline, which ``site.pipeline`` returns.

    Every rank must call ``step`` and ``evaluate``, even a rank that has no layers. The attribute
    ``plan`` is the ``Plan`` in use, and ``first_rank`` is the rank that reads the data.
    """

    def __init__(
        self, model: nn.Module, layers: Sequence[nn.Module], loss: Loss, plan: Plan, size_max: int
    ) -> None:
        self.model, self.plan = model, plan
        self._loss, self._size_max = loss, size_max
        self._rank, self._device = dist.get_rank(), ranks.device()
        self._order = [each.rank for each in plan.stages]
        parts = {each.rank: nn.ModuleList(layers[each.start : each.stop]) for each in plan.stages}
        self.first_rank = self._order[0]
        self._module = _Chain(
            parts.get(self._rank, ()), self._device, is_first=self.is_first, is_last=self._is_last
        )
        self.without_values = [
            name for name, each in model.state_dict().items() if getattr(each, "is_meta", False)
        ]
        _place(model, layers, self._module, self._device)

        group_of = cache(ranks.new_group)
        self._group = group_of(tuple(self._order))
        self._ties: list[tuple[nn.Parameter, Any]] = []
        held = {rank: set(part.parameters()) for rank, part in parts.items()}
        for parameter in model.parameters():
            holders = tuple(rank for rank in self._order if parameter in held[rank])
            if len(holders) > 1:
                group = group_of(holders)
                if self._rank in holders:
                    values = parameter.detach().cpu().contiguous()
                    dist.broadcast(values, holders[0], group)
                    parameter.detach().copy_(values)
                    self._ties.append((parameter, group))
        self._slot = lru_cache(SCHEDULES_MAX)(lambda *_key: [])
        self._placeholder = nn.Parameter(torch.empty(0, device=self._device))

    @property
    def is_first(self) -> bool:
        """Whether this rank has the first stage, and so reads the data."""
        return self._rank == self.first_rank

    @property
    def _is_last(self) -> bool:
        return self._rank == self._order[-1]

    def parameters(self) -> list[nn.Parameter]:
        """Return the parameters for this rank's optimiser.

        A stage without parameters returns one empty parameter, because optimisers refuse an empty
        list.
        """
        return list(self._module.parameters()) or [self._placeholder]

    @ranks.watched()
    def step(self, inputs: Value | None = None, targets: Tensor | None = None) -> float:
        """Run one batch forward and backward through the pipeline, and add to the gradients.

        Only the first stage's rank needs the batch; the other ranks' arguments are ignored. The
        caller clears the gradients and steps the optimiser.

        Args:
            inputs: a tensor or a tuple of tensors of shape (examples, ...), with any number of
                examples.
            targets: a tensor with one row for each example.

        Returns:
            The batch's mean loss, on every rank.
            If it is not finite, the buffers are as before: clear the gradients, and skip the batch.

        Raises:
            SiteError: a rank is lost.
            TrainError: the batch is malformed or empty.
        """
        examples, rows = 0, None
        if self.is_first and (examples := batches.count_examples(inputs, targets)):
            assert inputs is not None, "it has examples"
            inputs = batches.moved(inputs, self._device)
            rows = tuple((each.shape[1:], each.dtype) for each in inputs)
        # These decide the types of activations, and which of them need gradients.
        trained = tuple(each.requires_grad for each in self._module.parameters())
        mode = hash((trained, torch.is_autocast_enabled(self._device.type)))
        counts, shapes, modes = zip(*ranks.all_gather((examples, rows, mode)), strict=True)
        examples = counts[self.first_rank]
        if not examples:
            raise TrainError(
                f"step got no example on rank {self.first_rank}, the first stage's"
            ).data_free()
        buffers = BufferCopy(self._module)
        total = torch.zeros(1, dtype=torch.float64, device=CPU)
        if self._rank in self._order:
            with self._summing_ties():
                total += self._run(inputs, self._pass_on(targets), examples, (shapes, modes))
        dist.all_reduce(total, group=ranks.group())
        if not isfinite(total):
            buffers.restore()
        return float(total)

    def _run(self, inputs: Any, targets: Any, examples: int, key: object) -> float:
        """Run a schedule for each size of micro-batch; return the loss on the last stage."""
        start, total = 0, 0.0
        for size, count in Counter(micro_batch_sizes(examples, self._size_max)).items():
            rows = slice(start, start := start + size * count)
            own = tuple(each[rows] for each in inputs) if self.is_first else ()
            slot = self._slot(size, count, key)
            if not slot:
                slot.append(self._schedule(tuple(each[:size] for each in own), count))
            losses: list[Tensor] = []
            slot[0].step(
                *own,
                target=targets[rows] if self._is_last else None,
                losses=losses,
                return_outputs=False,
                loss_kwargs={"share": size / examples},
            )
            total += sum(float(each.detach()) for each in losses)
        return total

    def _schedule(self, micro_batch: tuple[Tensor, ...], count: int) -> Any:
        """Build a schedule, with the shapes that a trial run of one micro-batch shows."""
        before = {name: each.clone() for name, each in self._module.named_buffers()}
        devices = [] if self._device.type == "cpu" else [self._device]
        with torch.random.fork_rng(devices):
            inputs, outputs = self._forward(micro_batch)
        for name, each in self._module.named_buffers():
            if name in before and each.shape == before[name].shape:
                each.copy_(before[name])
        stage = PipelineStage(
            self._module,
            self._order.index(self._rank),
            len(self._order),
            CPU,  # Where the receive buffers are; the layers stay on their device.
            input_args=inputs,
            output_args=batches.as_tuple(outputs),
            group=self._group,
        )
        if overlaps(len(self._order), count):
            return ScheduleInterleaved1F1B([stage], count, self._weighted_loss, scale_grads=False)
        return Schedule1F1B(stage, count, self._weighted_loss, scale_grads=False)

    def _weighted_loss(self, outputs: Value, targets: Tensor, share: float) -> Tensor:
        return self._loss(outputs, targets) * share

    def _forward(self, inputs: tuple[Tensor, ...]) -> tuple[tuple[Tensor, ...], Value]:
        """Pass the first stage's inputs through all stages; return this one's inputs, outputs."""
        index = self._order.index(self._rank)
        if not self.is_first:
            received = ranks.receive(self._order[index - 1])
            inputs = tuple(each.requires_grad_(flag) for each, flag in received)
        outputs = self._module(*inputs)
        if not self._is_last:
            sent = [(batches.portable(each), each.requires_grad) for each in outputs]
            ranks.send(sent, self._order[index + 1])
        return inputs, outputs

    def _pass_on(self, targets: Any) -> Any:
        """Return the first stage's targets on the last stage."""
        if self.is_first and not self._is_last:
            ranks.send(batches.portable(targets), self._order[-1])
        elif self._is_last and not self.is_first:
            targets = ranks.receive(self.first_rank)
        return targets.to(self._device) if self._is_last else None

    @contextmanager
    def _summing_ties(self) -> Iterator[None]:
        """Sum what the block adds to tied gradients; what they held before is summed already."""
        ties = [(each, group, each.grad) for each, group in self._ties if each.requires_grad]
        for parameter, _, _ in ties:
            parameter.grad = None
        yield
        for parameter, group, earlier in ties:
            own = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            own = own.to_dense().cpu()
            dist.all_reduce(own, group=group)
            own = own.to(self._device)
            parameter.grad = own if earlier is None else earlier.add_(own)

    @ranks.watched()
    def evaluate(self, held_out: Iterable[Batch] = (), keep: Keep | None = None) -> Value:
        """Run held-out batches through the pipeline, in eval mode and without gradients.

        Args:
            held_out: batches of any size, each as ``(inputs, targets)``. Only the first stage's
                rank needs them.
            keep: a function ``keep(outputs, targets)`` that returns a tensor, or a tuple of
                tensors, with one row for each example. By default the outputs and targets are kept.

        Returns:
            The kept tensors of all examples, concatenated, on the CPU of every rank.

        Raises:
            NoDataError: there is no batch.
            SiteError: a rank is lost.
            TrainError: a batch or a result of ``keep`` is malformed.
        """
        own: list[Value] = []
        source = held_out if self.is_first else ()
        remaining = (each for each in source if batches.count_examples(*each))
        with batches.evaluating(self._module):
            while True:
                inputs, targets = next(remaining, ((), None))
                if not ranks.broadcast(targets is not None, self.first_rank):
                    return batches.concatenated(own)
                if self._rank in self._order:
                    targets = self._pass_on(targets)
                    _, outputs = self._forward(batches.moved(inputs, self._device))
                    if self._is_last:
                        own.append(batches.kept(keep, outputs, targets))


class _Chain(nn.Module):
    """The layers of one stage. They run on ``device``; tensors between stages are on the CPU."""

    def __init__(
        self, layers: Iterable[nn.Module], device: torch.device, *, is_first: bool, is_last: bool
    ) -> None:
        super().__init__()
        self.layers = nn.ModuleList(layers)
        self._device, self._is_first, self._is_last = device, is_first, is_last

    def forward(self, *inputs: Tensor) -> Any:
        # A received tensor is a leaf, which a layer that works in place could not change.
        value: Any = tuple(each.to(self._device, copy=not self._is_first) for each in inputs)
        for layer in self.layers:
            value = layer(*batches.as_tuple(value))
        if not all(isinstance(each, Tensor) for each in batches.as_tuple(value)):
            raise SettingsError(
                f"the layer {type(self.layers[-1]).__name__} must return a tensor or a tuple of "
                f"tensors only, not this {type(value).__name__}"
            ).data_free()
        # Only contiguous tensors can be sent.
        return value if self._is_last else tuple(t.contiguous() for t in batches.moved(value, CPU))


def _tensors(module: nn.Module) -> set[Tensor]:
    return {*module.parameters(), *module.buffers()}


def _place(
    model: nn.Module, layers: Sequence[nn.Module], own: nn.Module, device: torch.device
) -> None:
    """Put this stage's tensors on the device, and free the others. Rank 0 also keeps those that are
    in no layer. Unlike ``Module.to``, this keeps tensors tied.
    """
    everything = nn.ModuleList([model, *layers])
    kept = _tensors(own)
    if dist.get_rank() == 0:
        kept |= _tensors(model) - _tensors(nn.ModuleList(layers))
    placed: dict[Tensor, Tensor] = {}
    for old in _tensors(everything):
        where = device if old in kept else torch.device("meta")
        if old.device != where:
            is_blank = old.is_meta or old not in kept
            new = torch.zeros_like(old, device=where) if is_blank else old.detach().to(where)
            is_parameter = isinstance(old, nn.Parameter)
            placed[old] = nn.Parameter(new, old.requires_grad) if is_parameter else new
    for module in everything.modules():
        named = (
            *module.named_parameters(recurse=False, remove_duplicate=False),
            *module.named_buffers(recurse=False, remove_duplicate=False),
        )
        for name, old in named:
            if old in placed:
                setattr(module, name, placed[old])
