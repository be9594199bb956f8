"""The process group of a site: how its ranks meet, exchange objects, and notice a lost rank.

Everything that this package sends goes through host memory and Gloo, so ranks may have any mixture
of devices. Only the user's DDP or FSDP2 module uses a GPU's back end, such as NCCL.
"""

import json
import math
import os
import re
import secrets
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch.distributed.rendezvous import rendezvous

from hetertrain.site import devices
from hetertrain_core.base.errors import SettingsError, SiteError

STEP_TIMEOUT_SECONDS = 60.0
STEP_TIMEOUT_SECONDS_MIN = 2.0
"""Longer than the period at which rank 0 tells the others that the job still rests."""
MEETING_SECONDS = 900.0
"""How long ranks wait for each other at the start: a machine may be booting."""
POLL_SECONDS = 0.05


@dataclass(frozen=True, slots=True)
class _Membership:
    """This rank's device, and the Gloo group of all ranks (None: the default group)."""

    device: torch.device
    group: dist.ProcessGroup | None = None


_MEMBERSHIPS: WeakKeyDictionary[Any, _Membership] = WeakKeyDictionary()
"""Keyed by the default group, because a script may destroy that group and create another."""


def init(
    step_timeout_seconds: float | None = None, *, device: torch.device | str | None = None
) -> torch.device:
    """Connect the ranks that ``torchrun`` has started, and choose this rank's device.

    This function creates PyTorch's default process group. An existing group is kept, with its
    timeout. The default device is then the current GPU, or the CPU if the group's back end is
    ``"gloo"``.

    Args:
        step_timeout_seconds: how long a rank waits for another rank before it fails; 60 by default,
            and at least 2. It must exceed the longest step. Time in which the node is idle does not
            count.
        device: this rank's device, such as ``"cpu"`` or ``"cuda:1"``. By default a rank takes GPU
            number ``LOCAL_RANK``, modulo the number of GPUs, or the CPU if there is none.

    Returns:
        The device on which this rank trains.

    Raises:
        SettingsError: the script does not run under ``torchrun``, PyTorch is too old, any rank
            cannot use its device, or an argument is invalid or comes too late.
        SiteError: a rank did not start within 15 minutes.
    """
    devices.check_torch()
    if dist.is_initialized():
        if step_timeout_seconds is not None:
            raise SettingsError("the process group has its timeout already: call site.init first")
        own = _membership(device).device
        if device is not None and devices.resolve(device) != own:
            raise SettingsError(f"this rank uses {own} already: give device to the first site.init")
        return own
    seconds = STEP_TIMEOUT_SECONDS if step_timeout_seconds is None else step_timeout_seconds
    if not STEP_TIMEOUT_SECONDS_MIN <= seconds < math.inf:
        raise SettingsError(
            f"step_timeout_seconds must be finite and at least {STEP_TIMEOUT_SECONDS_MIN:g}, "
            f"got {seconds}"
        )
    if "RANK" not in os.environ:
        raise SettingsError("RANK is not set: start this script with torchrun")
    choice = devices.choose(device)
    with watched():
        meeting = timedelta(seconds=MEETING_SECONDS)
        store, rank, size = next(rendezvous("env://", timeout=meeting))
        prefix = _agree_on_prefix(store, rank, size)
        store = dist.PrefixStore(prefix, store)  # type: ignore[attr-defined]  # public
        store.set(f"device/{rank}", json.dumps(choice))
        choices = [devices.DeviceChoice(*json.loads(store.get(f"device/{r}"))) for r in range(size)]
        devices.check_choices(choices)
        backend = devices.common_backend(choices)
        dist.init_process_group(
            backend, store=store, rank=rank, world_size=size, timeout=timedelta(seconds=seconds)
        )
        # Gloo returns on one rank while others still connect to it. If that rank then exited or
        # destroyed the group, they would report it as lost.
        store.set(f"connected/{rank}", "")
        store.wait([f"connected/{r}" for r in range(size)], timedelta(seconds=seconds))
    world: Any = dist.group.WORLD
    if world.name() == "undefined":  # PyTorch sets no default back end for "cpu:gloo,cuda:gloo".
        world._set_default_backend(dist.ProcessGroup.BackendType.GLOO)
    _MEMBERSHIPS[world] = _Membership(torch.device(choice.device))
    return _membership().device


def _membership(wanted: torch.device | str | None = None) -> _Membership:
    """Return this rank's membership. In a group that the user made, all ranks must make the first
    call together; it selects the device ``wanted``.
    """
    world: Any = dist.group.WORLD
    if world not in _MEMBERSHIPS:
        if wanted is None:
            gpu = None if dist.get_backend() == "gloo" else devices.accelerator()
            current = f"{gpu.type}:{torch.accelerator.current_device_index()}" if gpu else "cpu"
            wanted = world.bound_device_id or current
        choices = [choice := devices.choose(wanted)] * dist.get_world_size()
        with watched():
            everyone = new_group(range(len(choices)))
            dist.all_gather_object(choices, choice, everyone)
        devices.check_choices(choices)
        _MEMBERSHIPS[world] = _Membership(torch.device(choice.device), everyone)
    return _MEMBERSHIPS[world]


def _agree_on_prefix(store: Any, rank: int, size: int) -> str:
    """Return a prefix for keys that no earlier start has used.

    torchrun's store outlives a restart, and still has the addresses of dead ranks. Its restart
    count cannot tell starts apart, because each machine counts for itself.
    """
    own = secrets.token_hex(8)
    if rank:
        store.set(f"hetertrain/request/{rank}", own)
        prefix: str = store.get(f"hetertrain/reply/{own}").decode()
        store.set(f"{prefix}/arrived/{rank}", "")
        store.get(f"{prefix}/complete")
        return prefix
    deadline = time.monotonic() + MEETING_SECONDS
    while missing := [r for r in range(1, size) if not store.check([f"{own}/arrived/{r}"])]:
        if time.monotonic() > deadline:
            raise SiteError(f"ranks {missing} did not start within {MEETING_SECONDS:g} s")
        for key in (f"hetertrain/request/{r}" for r in missing):
            if store.check([key]):
                store.set(f"hetertrain/reply/{store.get(key).decode()}", own)
        time.sleep(POLL_SECONDS)
    store.set(f"{own}/complete", "")
    return own


def device() -> torch.device:
    """Return the device on which this rank computes."""
    return _membership().device


def group() -> dist.ProcessGroup | None:
    """Return the group of all ranks that carries CPU tensors; None means the default group."""
    return _membership().group


def new_group(members: Sequence[int]) -> Any:
    """Return a Gloo group of these ranks, in this order. All ranks of the site must call this."""
    world: Any = dist.group.WORLD
    # After init_process_group(device_id=...), PyTorch makes the ranks outside a new group wait in
    # a split of NCCL's communicator, which the members of a Gloo group never join.
    bound, world.bound_device_id = world.bound_device_id, None
    try:
        return dist.new_group(list(members), timeout(), "gloo", sort_ranks=False)
    finally:
        world.bound_device_id = bound


def timeout() -> timedelta:
    """Return the default group's timeout, which new groups do not inherit."""
    world: Any = dist.group.WORLD
    try:
        found: timedelta = world._get_backend(world._device_types[0]).options._timeout
    except AttributeError, IndexError, RuntimeError:  # Not every back end has options.
        return timedelta(seconds=STEP_TIMEOUT_SECONDS)
    return found


@contextmanager
def watched() -> Iterator[None]:
    """Turn the back end's report of a lost rank into a ``SiteError``; also a decorator."""
    try:
        yield
    except RuntimeError as error:
        if lost := as_site_error(error):
            raise lost from error
        raise


def as_site_error(error: BaseException | None) -> SiteError | None:
    """Return what an error of the back end means; None: it is another error."""
    is_gloo = isinstance(error, RuntimeError) and "gloo/transport" in str(error)
    if not is_gloo and not isinstance(error, dist.DistError):
        return None
    # Without Gloo's source file and its advice.
    cause = re.sub(r"^\[\S+\] ", "", str(error)).partition(". ")[0]
    text = (
        f"rank {os.environ.get('RANK', '?')} lost contact with another rank, which has ended, is "
        "frozen or is slower than step_timeout_seconds allows"
    )
    return SiteError(f"{text}: {cause[:200]}").data_free(text)


def broadcast[T](value: T, source: int = 0) -> T:
    """Return the ``source`` rank's value on all ranks."""
    box = [value]
    dist.broadcast_object_list(box, source, group())
    return box[0]


def all_gather[T](value: T) -> list[T]:
    """Return every rank's value, in the order of ranks."""
    values = [value] * dist.get_world_size()
    dist.all_gather_object(values, value, group())
    return values


def send(value: object, rank: int) -> None:
    """Send an object to a rank that calls ``receive``."""
    dist.send_object_list([value], rank, group())


def receive(rank: int) -> Any:
    """Return the object that a rank sends."""
    box = [None]
    dist.recv_object_list(box, rank, group())
    return box[0]
