"""Chooses the device of each rank, and the back end that all ranks of a site can use."""

import os
import socket
from collections.abc import Sequence
from typing import NamedTuple

import torch
import torch.distributed as dist

from hetertrain_core.base import hardware
from hetertrain_core.base.errors import SettingsError

TORCH_MIN = "2.13"
CPU = torch.device("cpu")


class DeviceChoice(NamedTuple):
    """What a rank tells the other ranks about its device."""

    device: str = "cpu"
    identity: str = ""
    """Equal on ranks that share one device."""
    backend: str = "gloo"
    """The best back end that this rank has for the device."""
    problem: str = ""
    """Why the requested device cannot be used; empty if it can."""


def check_torch() -> None:
    """Raise ``SettingsError`` if this build of PyTorch cannot run a site."""
    if torch.__version__ < TORCH_MIN:  # This string compares as a version.
        raise SettingsError(
            f"a multi-machine node needs PyTorch {TORCH_MIN} or later, not {torch.__version__}"
        )
    if not (dist.is_available() and dist.is_gloo_available()):
        raise SettingsError(
            "a multi-machine node needs torch.distributed with Gloo, and PyTorch "
            f"{torch.__version__} was built without it: install a build with USE_DISTRIBUTED=1 and "
            "USE_GLOO=1"
        )


def accelerator() -> torch.device | None:
    """Return the kind of GPU that this process can use in a site, if it has one."""
    found = torch.accelerator.current_accelerator(check_available=True)
    # The planner cannot ask Apple's GPUs for their free memory.
    return None if found is None or found.type == "mps" else found


def choose(wanted: torch.device | str | None) -> DeviceChoice:
    """Select this rank's device; ``wanted`` is the argument ``device`` of ``site.init``.

    A failure is returned in ``DeviceChoice.problem``, so that the other ranks can learn of it.
    """
    try:
        device = resolve(wanted)
        if device == CPU:
            return DeviceChoice()
        torch.accelerator.set_device_index(device.index)
        torch.zeros(1, device=device).cpu()  # Fails if PyTorch has no kernels for this GPU.
        backend = dist.Backend.default_device_backend_map.get(device.type, "gloo")
        # Some builds for Jetson include NCCL, but it fails there on its first call.
        if hardware.is_jetson() or not dist.is_backend_available(backend):
            backend = "gloo"
        return DeviceChoice(str(device), identity(device), backend)
    except (SettingsError, RuntimeError) as error:
        return DeviceChoice(problem=str(error).partition("\n")[0] or type(error).__name__)


def resolve(wanted: torch.device | str | None) -> torch.device:
    """Return the device that ``wanted`` means on this rank; a GPU gets an index.

    Raises:
        SettingsError: this rank has no such device.
    """
    found = accelerator()
    try:
        device = (found or CPU) if wanted is None else torch.device(wanted)
    except (RuntimeError, TypeError) as error:
        raise SettingsError(f"{wanted!r} is not a device, such as 'cpu' or 'cuda:0'") from error
    if device.type == "cpu":
        return CPU
    count = torch.accelerator.device_count() if found and found.type == device.type else 0
    if (device.index or 0) >= count:
        raise SettingsError(
            f"there is no {device}: PyTorch {torch.__version__} finds {count} usable "
            f"{device.type} devices"
        )
    if device.index is None:
        return torch.device(device.type, int(os.environ.get("LOCAL_RANK", "0")) % count)
    return device


def identity(gpu: torch.device) -> str:
    """Return a name for a GPU that does not depend on ``CUDA_VISIBLE_DEVICES``."""
    properties = torch.get_device_module(gpu).get_device_properties(gpu)
    return str(getattr(properties, "uuid", f"{socket.gethostname()} {gpu}"))


def check_choices(choices: Sequence[DeviceChoice]) -> None:
    """Raise ``SettingsError`` for the first rank that cannot use its device."""
    for rank, choice in enumerate(choices):
        if choice.problem:
            raise SettingsError(
                f"rank {rank} cannot use its device: {choice.problem}; "
                "choose another with site.init(device=...)"
            )


def common_backend(choices: Sequence[DeviceChoice]) -> str:
    """Return the back end of the default group, which DDP and FSDP2 use.

    A GPU's own back end, such as NCCL, needs every rank to have that back end and a separate GPU.
    """
    kinds = sorted({each.device.partition(":")[0] for each in choices} - {"cpu"})
    if not kinds:
        return "gloo"
    is_uniform = len({each.backend for each in choices}) == 1
    is_shared = len({each.identity for each in choices}) < len(choices)
    backend = choices[0].backend if is_uniform and not is_shared else "gloo"
    # Given the plain name "gloo", PyTorch's DeviceMesh would add an NCCL group on ranks with a GPU.
    return ",".join(["cpu:gloo", *(f"{kind}:{backend}" for kind in kinds)])
