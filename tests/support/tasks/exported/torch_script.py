"""TorchScript's compilers, which tasks can use on vehicles with an older PyTorch.

The pinned PyTorch still has them, but no longer exports them.
"""

from torch.jit._script import script
from torch.jit._trace import trace

__all__ = ["script", "trace"]
