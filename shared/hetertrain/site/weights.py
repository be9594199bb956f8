"""Moves a model's tensors between rank 0's arrays and the ranks that hold them, one at a time."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, distribute_tensor

from hetertrain._task.tensors import COMPILED, FLOAT_BYTES, StateArrays, is_plain
from hetertrain.site import ranks
from hetertrain.site.devices import CPU
from hetertrain_core.base.errors import LayoutError
from hetertrain_core.learning.layout import Array, ParameterLayout, check_patterns, matches
from hetertrain_core.protocol.description import Fingerprint, differing, fingerprint


@dataclass(frozen=True, slots=True)
class _Entry:
    """One tensor, and the ranks that hold it or a shard of it."""

    names: tuple[str, ...]
    """Several, if it is tied."""
    shape: tuple[int, ...]
    dtype: torch.dtype
    is_parameter: bool
    holders: tuple[int, ...]


class Weights:
    """The tensors of a site. Each rank has the whole ``model``, with what it does not hold on the
    meta device. All ranks call each method; arrays are rank 0's, and empty on the others.

    Raises:
        LayoutError: the ranks' models differ, or a pattern of ``local`` matches nothing.
    """

    def __init__(self, model: nn.Module, local: Sequence[str]) -> None:
        self._model, self._rank = model, dist.get_rank()
        state = self._state()
        check_patterns("local", local, state)
        names: dict[Tensor, list[str]] = {}
        for name, tensor in state.items():
            names.setdefault(tensor, []).append(name)
        own = [
            (tuple(each), tuple(t.shape), t.dtype, isinstance(t, nn.Parameter))
            for t, each in names.items()
        ]
        models, held = zip(*ranks.all_gather((own, [not t.is_meta for t in names])), strict=True)
        for rank, other in enumerate(models):
            if unlike := set(other) ^ set(models[0]):
                name = min(each[0][0] for each in unlike)
                raise LayoutError(f"tensor {name!r} differs between rank 0 and rank {rank}")
        self._all = [
            _Entry(*each, tuple(rank for rank, flags in enumerate(held) if flags[index]))
            for index, each in enumerate(own)
        ]
        self._shared = [e for e in self._all if not any(matches(n, local) for n in e.names)]

    def _state(self) -> dict[str, Tensor]:
        """Look the tensors up again each time: modules replace buffers, and FSDP2 parameters."""
        state = self._model.state_dict(keep_vars=True)
        return {name.replace(COMPILED, ""): t for name, t in state.items() if is_plain(name, t)}

    def outlines(self) -> dict[str, Array]:
        """Return arrays with the shapes and types of the shared tensors, which take no memory."""
        found: dict[str, Array] = {}
        for entry in self._shared:
            dtype = torch.float32 if entry.dtype.is_floating_point else entry.dtype
            outline = np.broadcast_to(torch.zeros((), dtype=dtype, device=CPU).numpy(), entry.shape)
            found |= dict.fromkeys(entry.names, outline)
        return found

    def buffer_names(self) -> list[str]:
        """Name the shared tensors that are no parameters."""
        return [name for entry in self._shared if not entry.is_parameter for name in entry.names]

    def adopt(self, layout: ParameterLayout, without_values: Sequence[str]) -> None:
        """Share only what travels in the job.

        Raises:
            LayoutError: such a tensor has under 32 bits, or one ``without_values`` does not travel.
        """
        travelling = {place.name for place in layout.places if place.role.travels}
        self._shared = [entry for entry in self._shared if travelling & set(entry.names)]
        for entry in self._shared:
            # Its rounding would be sent as progress.
            if entry.dtype.is_floating_point and entry.dtype.itemsize < FLOAT_BYTES:
                raise LayoutError(
                    f"tensor {entry.names[0]!r} is {entry.dtype}: a multi-machine node keeps "
                    "shared tensors in float32, and computes in lower precision with torch.autocast"
                )
        shared = {name for entry in self._shared for name in entry.names}
        for name in without_values:
            if name.replace(COMPILED, "") not in shared:
                raise LayoutError(
                    f"tensor {name!r} was built on the meta device, and the job does not share it: "
                    "give it values before site.pipeline"
                )

    def differing(self, frozen: Mapping[str, Fingerprint]) -> tuple[str, ...]:
        """Name the first tensors whose values are not those that the job has frozen."""
        state, own = self._state(), {}
        for name in frozen:
            if name in state and not state[name].is_meta:
                own[name] = fingerprint(StateArrays({name: _whole(state[name])})[name])
        return differing({n: p for each in ranks.all_gather(own) for n, p in each.items()}, frozen)

    def scatter(
        self, arrays: Mapping[str, Array], *, only_parameters: bool = False
    ) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield each shared tensor of this rank with its part of ``arrays``."""
        state = self._state()
        available = ranks.broadcast(set(arrays))
        for entry in self._shared:
            name = next((each for each in entry.names if each in available), None)
            if name is None or (only_parameters and not entry.is_parameter):
                continue
            if self._rank == 0:
                whole = torch.from_numpy(np.array(arrays[name])).to(entry.dtype)
                for rank in filter(None, entry.holders):
                    dist.send(whole, rank, ranks.group())
            elif self._rank in entry.holders:
                whole = _receive(entry, 0)
            if self._rank in entry.holders:
                own = state[name]
                if isinstance(own, DTensor):
                    mesh, placements = own.device_mesh, own.placements
                    whole = distribute_tensor(whole, mesh, placements, src_data_rank=None)
                yield own, whole.to(own.device)

    def gather(self) -> dict[str, Array]:
        """Return the shared tensors under all their names."""
        state, arrays = self._state(), dict[str, Array]()
        for entry in self._shared:
            owner = entry.holders[0]
            whole: Any = _whole(state[entry.names[0]])
            if self._rank == 0:
                if owner:
                    whole = _receive(entry, owner)
                arrays |= dict.fromkeys(entry.names, whole.cpu().numpy())
            elif self._rank == owner:
                dist.send(whole.cpu().contiguous(), 0, ranks.group())
        return arrays


def _receive(entry: _Entry, source: int) -> Tensor:
    """Return the tensor that the rank ``source`` sends, on the CPU."""
    whole = torch.empty(entry.shape, dtype=entry.dtype, device=CPU)
    dist.recv(whole, source, ranks.group())
    return whole


def _whole(tensor: Tensor) -> Tensor:
    """Return a tensor without its gradient; all ranks put a sharded one together."""
    tensor = tensor.detach()
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor
