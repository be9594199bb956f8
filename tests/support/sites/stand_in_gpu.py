"""A device named ``gpu`` that computes on the CPU, but keeps the rules of a separate device.

An operation fails if it mixes this device with the CPU. It also fails if it hands one of the
device's tensors to ``torch.distributed``. Gloo cannot send such tensors, and code that passes this
rule makes no call that could break NCCL's rules on participation and order.
"""

from __future__ import annotations

from contextlib import contextmanager
from functools import cache
from types import SimpleNamespace
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.overrides import handle_torch_function, has_torch_function_unary
from torch.utils import backend_registration
from torch.utils._python_dispatch import TorchDispatchMode

from hetertrain._task import buffer_copy
from hetertrain.site import profile

FREE_BYTES = 3 << 30
aten = torch.ops.aten
INDEXING = aten.index.Tensor, aten.index_put.default, aten.index_put_.default
"""These take indices on the CPU."""


class GpuTensor(torch.Tensor):
    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, host):
        made = cls._make_wrapper_subclass(
            cls, host.shape, host.stride(), host.storage_offset(), dtype=host.dtype, device="gpu:0"
        )
        made.host = host
        return made

    def untyped_storage(self):
        return self.host.untyped_storage()

    def numpy(self, *, force=False):
        if has_torch_function_unary(self):
            return handle_torch_function(lambda t: t.numpy(force=force), (self,), self)
        if not force:
            raise TypeError("can't convert gpu:0 device type tensor to numpy")
        return self.detach().cpu().numpy()

    def new_tensor(self, data, dtype=None):  # The original bypasses dispatch modes.
        return torch.tensor(data, dtype=dtype or self.dtype).to(self.device)

    def tolist(self):
        return self.detach().cpu().tolist()

    @classmethod
    def __torch_dispatch__(cls, operation, _types, args=(), kwargs=None):
        return run(operation, args, kwargs or {})


class Factories(TorchDispatchMode):
    """Also sees the operations that create a GPU tensor without taking one."""

    def __torch_dispatch__(self, operation, _types, args=(), kwargs=None):
        return run(operation, args, kwargs or {})


def _check_devices(operation, args, tensors):
    if operation in INDEXING and isinstance(args[0], GpuTensor):
        tensors = [each for each in args[2:] if isinstance(each, torch.Tensor)]
    is_written = operation._schema.is_mutable and getattr(args[0], "is_cpu", False)
    if is_written or any(t.is_cpu and t.dim() for t in tensors):
        raise RuntimeError(f"Expected all tensors to be on the same device, in {operation}")


def _mapped(change, value):
    """Change each tensor in an operation's arguments or results, faster than pytree does."""
    if isinstance(value, torch.Tensor):
        return change(value)
    if isinstance(value, list | tuple):
        return type(value)([_mapped(change, each) for each in value])
    return value


def run(operation, args, kwargs):
    tensors = []

    def on_host(tensor):
        tensors.append(tensor)
        return tensor.host if isinstance(tensor, GpuTensor) else tensor

    host_args = _mapped(on_host, args)
    kwargs = {name: _mapped(on_host, each) for name, each in kwargs.items()}
    is_on_gpu = any(isinstance(each, GpuTensor) for each in tensors)
    if is_on_gpu and operation is not aten.copy_.default:
        assert "c10d" not in operation.namespace, f"{operation} got a GPU tensor"
        _check_devices(operation, args, tensors)
    if target := kwargs.get("device"):
        is_on_gpu = target.type == "gpu"
        kwargs["device"] = torch.device("cpu") if is_on_gpu else target
    result = operation(*host_args, **kwargs)
    if not is_on_gpu:
        return result
    given = {id(getattr(each, "host", each)): each for each in tensors}
    return _mapped(lambda t: given[id(t)] if id(t) in given else GpuTensor(t), result)


class Driver(backend_registration._DummyBackendModule):
    """What ``torch.cuda`` is for CUDA."""

    uuid, seed, is_plugged_in = "", None, False

    def is_available(self):
        """A backend cannot be unregistered, and later tests in this process must not find it."""
        return self.is_plugged_in

    def get_device_properties(self, _device):
        return SimpleNamespace(uuid=self.uuid)

    def mem_get_info(self, _device):
        return FREE_BYTES, FREE_BYTES

    def get_amp_supported_dtype(self):
        return [torch.float16, torch.bfloat16]

    def synchronize(self, *_):
        """Nothing is asynchronous."""

    def get_rng_state(self, *_):
        """Return the last seed. The random numbers themselves are the CPU's."""
        return self.seed

    def set_rng_state(self, seed, *_):
        self.seed = seed

    manual_seed_all = set_rng_state


@cache
def register():
    backend_registration._setup_privateuseone_for_python_backend("gpu", Driver())
    dist.Backend.default_device_backend_map["gpu"] = "nccl"
    kernels, others = torch.library.Library("aten", "IMPL"), torch.library.Library("_", "IMPL")
    # A copy to the device begins with this operation, also where dispatch modes are off.
    kernels.impl("empty_strided", _empty_strided, "PrivateUse1")
    others.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")  # It casts nothing.
    return kernels, others  # Their registrations last as long as they do.


def _empty_strided(size, stride, **options):
    return GpuTensor(torch.empty_strided(size, stride, dtype=options.get("dtype")))


@contextmanager
def machine_with(uuid, *, has_nccl=True):
    """Give this rank one GPU, or none if ``uuid`` is None.

    Yields the list of the back ends that default groups have asked for. Gloo replaces NCCL in them.
    """
    register()
    torch.gpu.uuid, asked = uuid, []
    create_group, create_tensor = dist.init_process_group, torch.tensor

    def init_process_group(backend, **options):
        assert has_nccl or "nccl" not in backend, "this build has no NCCL"
        asked.append(backend)
        create_group(backend.replace("nccl", "gloo"), **options)

    def set_device_index(index):
        assert index == 0, "invalid device ordinal"

    def tensor(data, device="cpu", **options):  # The original bypasses dispatch modes.
        return create_tensor(data, **options).to(device)

    with (
        patch.object(torch.gpu, "is_plugged_in", True),
        patch.multiple(
            torch.accelerator,
            current_accelerator=lambda **_: torch.device("gpu") if uuid else None,
            current_device_index=lambda: 0,
            set_device_index=set_device_index,
        ),
        patch.multiple(
            dist, init_process_group=init_process_group, is_nccl_available=lambda: has_nccl
        ),
        patch.object(torch, "tensor", tensor),
        patch.object(torch.Tensor, "pin_memory", lambda each, *_: each.clone()),
        patch.object(buffer_copy, "COPIED_CLASSES", (torch.Tensor, GpuTensor)),
        patch.object(profile, "PROBE_BYTES_MAX", profile.PROBE_BYTES_MIN),  # Saves CPU time.
        torch.autograd.set_multithreading_enabled(False),
        Factories(),
    ):
        yield asked
