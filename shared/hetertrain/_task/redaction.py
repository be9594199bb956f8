"""Decides how much of an exception's message leaves a vehicle whose owner does not share its log.

Any message may quote the data: ``float`` repeats its input, and a reader names its file. So a
message is withheld unless it is known to be free of data. That also holds for our own classes of
errors, which tasks raise too. This prevents accidents: a hostile task could use its update.
"""

import errno
import os
import re
import traceback

from hetertrain._task.failures import causes, message_of
from hetertrain_core.base.errors import HetertrainError, LayoutError
from hetertrain_core.base.text import size

WITHHELD = "message withheld without share_log"
_MACHINE_FAULTS = {
    r"CUDA out of memory": "CUDA out of memory",
    r"shared memory": "out of shared memory",
    r"out of memory|allocate memory|unable to allocate|bad_alloc|_ALLOC_FAILED": "out of memory",
    r"could not create a primitive descriptor": "could not create a primitive descriptor",
    r"could not create a primitive": "could not create a primitive",
    r"device-side assert|cudaErrorAssert": "CUDA error: a label or another index is out of range",
    r"no kernel image is available": "CUDA error: this PyTorch has no kernels for the GPU",
    r"NVIDIA driver|No CUDA GPUs|cudaGetDeviceCount|CUDA driver init": "CUDA does not start",
    r"from the 'CUDA' backend|_cuda\" not implemented": "an operation has no CUDA kernel",
    r"device type for generator": "a random generator is on another device",
    r"find C compiler|working triton install": "torch.compile needs Triton and a C compiler",
    r"CUDA error|(?-i:\bCU[A-Z]+_STATUS_)": "CUDA error",
    r"DataLoader worker \(pid": "a DataLoader worker has died",
    r"DataLoader timed out": "DataLoader timed out",
}
"""By the pattern of a library's message, the fixed text that replaces it."""
_REQUEST = re.compile(r"to allocate (\d{1,20}(?:\.\d*)?) (bytes|[KMGTPE]iB)")


def redacted_message(error: BaseException, explanation: str = "") -> str:
    """Return what ``message_of`` may say without ``share_log``.

    ``explanation`` comes from the sandbox's ``explain``: a file's name, and last a fixed remedy.
    """
    if explanation:
        return f"the sandbox cannot read a data file: {explanation.rpartition(': ')[2]}"
    if isinstance(error, HetertrainError) and (text := _own_message(error)):
        return " ".join(text.split())
    if isinstance(error, ImportError) and error.name:  # Python's own, which is about code.
        return message_of(error)
    if (
        isinstance(error, OSError)
        and isinstance(error.errno, int)
        and error.errno in errno.errorcode
    ):
        return f"{os.strerror(error.errno)}; {WITHHELD}"
    return machine_fault(error) or WITHHELD


def redacted_cause(error: BaseException) -> str:
    """Return what ``cause_of`` may say without ``share_log``."""
    text = redacted_message(error)
    is_whole = isinstance(error, HetertrainError) and text != WITHHELD
    return text if is_whole else f"{type(error).__name__}: {text}"


def machine_fault(error: BaseException) -> str:
    """Name the fault of the memory, GPU or loader behind an error; empty if there is none."""
    for cause in causes(error):
        message = message_of(cause)
        for pattern, text in _MACHINE_FAULTS.items():
            if re.search(pattern, message, re.IGNORECASE):
                return text + _request_in(message)
        if isinstance(cause, MemoryError):
            return "out of memory"
    return ""


def is_out_of_memory(error: BaseException) -> bool:
    """Tell whether the memory of the machine or of its GPU has run out."""
    fault = machine_fault(error)
    return "out of memory" in fault or fault == "could not create a primitive"


def _request_in(message: str) -> str:
    """Say how much memory was asked for. It is rounded, because a bad value can become a size."""
    if (found := _REQUEST.search(message)) is None:
        return ""
    num_bytes = float(found[1]) * 1024 ** "bKMGTPE".index(found[2][0])
    return f": tried to allocate {size(num_bytes)}"


def _own_message(error: HetertrainError) -> str:
    """Return a message that is declared free of data, is a string literal at its ``raise``, or is
    our description of a model's tensors. For any other, return an empty text.
    """
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if error._data_free_text or not frames:
        return error._data_free_text
    is_ours = str(frames[-1].f_globals.get("__name__")).startswith(
        ("hetertrain.", "hetertrain_core.")
    )
    is_literal = str(error) in frames[-1].f_code.co_consts
    return str(error) if is_literal or (is_ours and isinstance(error, LayoutError)) else ""
