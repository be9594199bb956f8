"""How class shares are written: one byte for each class of a *head*, a classifier's last layer."""

import numpy as np
from numpy.typing import NDArray

Shares = NDArray[np.float64]
"""Shape ``(classes,)``. The values sum to 1, or are all zero."""
_LEVELS = 255


def encode_shares(shares: Shares) -> bytes:
    """Write each share's root in 255 steps, which keeps rare classes apart from absent ones."""
    return bytes(np.rint(_LEVELS * np.sqrt(shares)).astype(np.uint8))


def decode_shares(content: bytes) -> Shares:
    """Read shares. Any bytes are valid, and none can claim more than a total of 1."""
    squares = np.frombuffer(content, np.uint8).astype(np.float64) ** 2
    return squares / max(float(squares.sum()), 1.0)
