"""Data parallelism within a site: a DDP or FSDP2 module, whose ranks may have unequal batches."""

from collections.abc import Iterable
from math import isfinite

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from hetertrain._task.buffer_copy import BufferCopy
from hetertrain.site import batches, ranks
from hetertrain.site.batches import Batch, Keep, Loss, Value
from hetertrain_core.base.errors import SettingsError, TrainError

RUNNING = ("running_mean", "running_var")


@ranks.watched()
def data_parallel(module: nn.Module, loss: Loss) -> Replica:
    """Set up data-parallel training in which the ranks' batches may differ in size.

    Args:
        module: a model that is wrapped in ``DistributedDataParallel`` or sharded by
            ``fully_shard``.
        loss: a function ``loss(outputs, targets)`` that returns the mean over a batch's examples.

    Returns:
        This rank's ``Replica``, to be passed to ``site.join``.

    Raises:
        SettingsError: the module is neither wrapped nor sharded, or is sharded over GPUs without
            NCCL.
        SiteError: a rank is lost.

    Example::

        from hetertrain import site
        from torch import nn

        device = site.init()
        module = nn.parallel.DistributedDataParallel(nn.Linear(8, 1).to(device))
        replica = site.data_parallel(module, nn.functional.mse_loss)
    """
    return Replica(module, loss)


def unwrapped(module: nn.Module) -> nn.Module:
    """Return the model in a data-parallel module, whose tensors have their plain names.

    Raises:
        SettingsError: nothing keeps the ranks' copies equal, or shards cannot be exchanged.
    """
    module = getattr(module, "_orig_mod", module)
    if isinstance(module, DistributedDataParallel):
        inner: nn.Module = module.module
        return inner
    if not issubclass(type(module), FSDPModule):
        raise SettingsError(
            f"each rank would train this {type(module).__name__} on its own: wrap it in "
            "DistributedDataParallel, apply fully_shard to it, or use site.pipeline"
        )
    _check_shards(module)
    return module


def _check_shards(module: nn.Module) -> None:
    """Refuse shards on a GPU over Gloo, which has only some of the collectives for GPU tensors."""
    meshes = {each.device_mesh for each in module.parameters() if isinstance(each, DTensor)}
    lacks_backend = any(
        f"{mesh.device_type}:gloo" in dist.get_backend_config(group)
        for mesh in meshes
        if mesh.device_type != "cpu"
        for group in mesh.get_all_groups()
    )
    if any(found := ranks.all_gather(lacks_backend)):
        raise SettingsError(
            f"rank {found.index(True)} has its shards on a GPU, so FSDP2 needs NCCL and a separate "
            "GPU on every rank: use site.pipeline or DistributedDataParallel on these machines"
        )


class Replica:
    """One rank's copy or shard of a model, which ``site.data_parallel`` returns.

    Every rank must call ``step`` and ``evaluate``.
    """

    def __init__(self, module: nn.Module, loss: Loss) -> None:
        self.model = unwrapped(module)
        """The model without its ``DistributedDataParallel`` wrapper."""
        self._module, self._loss = module, loss
        # The user has placed the module, perhaps not on the site's device. FSDP2 computes on the
        # device of its mesh, even if it offloads the parameters.
        first = next(module.parameters())
        self._device = first.device_mesh.device_type if isinstance(first, DTensor) else first.device

    def parameters(self) -> list[nn.Parameter]:
        """Return the parameters for this rank's optimiser."""
        return list(self._module.parameters())

    @ranks.watched()
    def step(self, inputs: Value | None = None, targets: Tensor | None = None) -> float:
        """Run the forward and backward pass on each rank's own batch, and add to the gradients.

        The caller clears the gradients and steps the optimiser.

        Args:
            inputs: a tensor or a tuple of tensors of shape (examples, ...), with any number of
                examples, or None if this rank has no batch.
            targets: a tensor with one row for each example, or None if this rank has no batch.

        Returns:
            The mean loss over all ranks' examples.
            If it is not finite, the buffers are as before: clear the gradients, and skip the batch.

        Raises:
            SiteError: a rank is lost.
            TrainError: the batch is malformed, or no rank has one.
        """
        batch, share = self._agree(inputs, targets)
        if batch is None:
            raise TrainError("step got no example on any rank")
        buffers = BufferCopy(self.model)
        outputs = self._module(*batches.moved(batch[0], self._device))
        loss = self._loss(outputs, batch[1].to(self._device)) * share
        # DDP and FSDP2 divide the sum of gradients by the number of ranks.
        torch.autograd.backward(loss * dist.get_world_size())
        # Left alone, BatchNorm's statistics would be those of rank 0's data.
        running = [each for name, each in self.model.named_buffers() if name.endswith(RUNNING)]
        sums = torch.cat([loss.detach().reshape(1), *(each.flatten() * share for each in running)])
        sums = sums.to("cpu", torch.float64)  # Under autocast, the ranks' types can differ.
        dist.all_reduce(sums, group=ranks.group())
        means = sums[1:].split_with_sizes([each.numel() for each in running])
        for each, mean in zip(running, means, strict=True):
            each.copy_(mean.view_as(each))
        if not isfinite(sums[0]):
            buffers.restore()
        return float(sums[0])

    @ranks.watched()
    def evaluate(self, held_out: Iterable[Batch] = (), keep: Keep | None = None) -> Value:
        """Run the model on each rank's held-out batches, in eval mode and without gradients.

        Args:
            held_out: any number of this rank's batches, each as ``(inputs, targets)``.
            keep: a function ``keep(outputs, targets)`` that returns a tensor, or a tuple of
                tensors, with one row for each example. By default the outputs and targets are kept.

        Returns:
            The kept tensors of all ranks' examples, concatenated, on the CPU of every rank.

        Raises:
            NoDataError: no rank has a batch.
            SiteError: a rank is lost.
            TrainError: a batch or a result of ``keep`` is malformed.
        """
        own: list[Value] = []
        remaining = (each for each in held_out if batches.count_examples(*each))
        with batches.evaluating(self.model):
            while True:
                batch, share = self._agree(*next(remaining, (None, None)))
                if batch is None:
                    return batches.concatenated(own)
                outputs = self.model(*batches.moved(batch[0], self._device))
                if share:
                    own.append(batches.kept(keep, outputs, batch[1].to(self._device)))

    def _agree(self, inputs: Value | None, targets: Tensor | None) -> tuple[Batch | None, float]:
        """Return the batch to run and its share of all ranks' examples; None: there are none.

        A rank without examples must still take part in the module's collectives. It runs another
        rank's batch, with a share of 0.
        """
        own = batches.count_examples(inputs, targets)
        sizes = ranks.all_gather(own)
        if not any(sizes):
            return None, 0.0
        batch = None if inputs is None or targets is None else (inputs, targets)
        if not all(sizes):
            lender = sizes.index(min(filter(None, sizes)))
            lent = None
            if batch is not None and lender == dist.get_rank():
                lent = batches.portable(batch[0]), batch[1].to("cpu", copy=True)
            lent = ranks.broadcast(lent, lender)
            batch = batch if own else lent
        return batch, own / sum(sizes)
