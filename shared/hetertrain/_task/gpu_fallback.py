"""Lets work that has begun on a GPU end on the CPU, and tells the user which device computes.

A GPU can be too small, and a task's code may suit only a CPU. A failed kernel, as after a label out
of range, also ends CUDA for its whole process. PyTorch is imported only by the calls that need it.
"""

import ctypes
import gc
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from hetertrain._task.failures import cause_of
from hetertrain_core.base import hardware

CPU_TEXT = "the CPU"
_GPU_WORDS = re.compile(
    r"cuda|cublas|cudnn|cufft|cusolver|cusparse|triton|\b(hip|gpu|xpu|mps)\b|same device",
    re.IGNORECASE,
)


def blames_gpu(failure: str) -> bool:
    """Tell whether the text of a failure on a GPU suggests that the CPU would not have it.

    Libraries wrap errors, and other processes pass on only their text. A wrong guess costs no more
    than a second attempt.
    """
    return _GPU_WORDS.search(failure) is not None


def is_gpu_fault(error: BaseException, device: str) -> bool:
    """Tell whether work on a device has failed for a cause that the CPU may not have."""
    return device != "cpu" and (blames_gpu(cause_of(error)) or has_ended(device))


def has_ended(device: str) -> bool:
    """Tell whether a failed kernel has made a device unusable for this process."""
    import torch

    try:
        if device != "cpu":
            torch.get_device_module(device).synchronize(device)
    except RuntimeError:
        return True
    return False


@contextmanager
def without_gpu(device: str, cause: BaseException) -> Iterator[None]:
    """Let a block compute on the CPU, after work on a ``device`` has failed with a ``cause``.

    PyTorch's generators and optimisers call CUDA even for the CPU's work, which fails once a kernel
    has. The block therefore sees no GPU, and neither does a task that looks for one itself.
    """
    from unittest.mock import patch

    import torch

    if has_ended(device):
        # Freeing pinned memory would now abort the process, so nothing of that work is ever freed.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(cause))
        gc.freeze()
    else:
        cause.__traceback__ = cause.__cause__ = cause.__context__ = None
        gc.collect()
        torch.cuda.empty_cache()  # Other programs may need the room.
    with ExitStack() as undo:
        undo.enter_context(patch.dict("os.environ", CUDA_VISIBLE_DEVICES=""))
        undo.enter_context(patch.multiple(torch.cuda, _initialized=False, device_count=lambda: 0))
        undo.enter_context(patch.object(torch.cuda, "is_available", lambda: False))
        yield


def describe_device(device: str, *, is_chosen: bool) -> str:
    """Name a device for people. Unless it ``is_chosen`` by the user, say why a GPU is idle."""
    import torch

    if device.startswith("cuda"):
        return f"the GPU {device} ({torch.cuda.get_device_name(device)})"
    if device != "cpu":
        return f"the device {device}"
    if is_chosen or not hardware.has_gpu():
        return CPU_TEXT
    if torch.version.cuda is None:
        return (
            f"the CPU, because PyTorch {torch.__version__} is built without CUDA. To use this "
            "machine's GPU, run pip uninstall torch, and install a build for CUDA as "
            "https://pytorch.org/get-started says"
        )
    return (
        f"the CPU, because PyTorch for CUDA {torch.version.cuda} cannot use this machine's GPU. "
        "Check CUDA_VISIBLE_DEVICES, and that nvidia-smi shows this version of CUDA or a later one"
    )
