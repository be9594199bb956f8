"""Brings a user's tensors to NumPy, without importing PyTorch."""

from typing import Any


def to_numpy(values: Any) -> Any:
    """Return a PyTorch tensor as an array in main memory, and anything else as it is.

    A tensor on the CPU is not copied. NumPy lacks bfloat16, which therefore becomes float32.
    """
    if not hasattr(values, "detach"):
        return values
    values = values.detach().cpu()
    return (values.float() if "bfloat16" in str(values.dtype) else values).numpy()
