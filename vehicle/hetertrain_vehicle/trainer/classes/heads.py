"""Finds the layer whose outputs a loss takes as logits, by following autograd's graph back.

Every node finds the same name for it, in whatever order its task computes its losses.
"""

from collections.abc import Container
from itertools import islice
from math import prod
from typing import Any

from torch import Tensor

from hetertrain_vehicle.trainer.observing import is_compiled

NODES_MAX = 64
"""A search visits at most this many operations."""
_PRODUCTS = "Addmm", "Mm", "Bmm", "Baddbmm", "Convolution", "Linear", "Embedding"
"""The operations that can apply a layer's weight, by the beginning of their names."""
_RESHAPES = "View", "UnsafeView", "Reshape"
_SELECTIONS = "Index", "Slice"
_POOLINGS = "Mean", "Sum", "Max"
_LAST = 2**64 - 1
"""Autograd shows the index -1 as an unsigned number."""


def head_parameters(logits: Tensor, known: Container[int] = ()) -> list[Tensor]:
    """Return the weight of the layer that has made these logits, and then its biases or gains.

    Args:
        logits: shape ``(rows, classes)``.
        known: the ids of the weights that have made logits before.

    Returns:
        An empty list unless one trained weight scores each row for each class. That excludes a
        frozen layer, and similarities between examples.
    """
    classes, biases = logits.size(1), list[Tensor]()
    queue: list[tuple[Any, bool]] = [(logits.grad_fn, False)]
    for node, is_behind_product in islice(queue, NODES_MAX):
        is_product = _is_product(node)
        if is_behind_product and is_product:
            continue  # This is an earlier layer.
        inner, leaves = _inputs_of(node)
        biases += [each for each in leaves if each.numel() == classes]
        matrices = (each for each in leaves if each.ndim > 1 and each.numel() > classes)
        weights = [each for each in matrices if classes in each.shape[:2]]
        if len(weights) > 1:  # One node stands for a whole compiled model.
            fitting = [each for each in weights if len(each) == classes]
            weights = [each for each in weights if id(each) in known] or fitting
        if weights and (is_product or is_behind_product):
            return weights + biases if len(weights) == 1 else []
        queue += [(each, is_behind_product or is_product) for each in inner]
    return []


def last_parameters(logits: Tensor) -> tuple[int, ...]:
    """Return the ids of the last operation's trained inputs, such as a linear layer's bias."""
    node = logits.grad_fn
    return () if is_compiled(node) else tuple(map(id, _inputs_of(node)[1]))


def scores_positions(logits: Tensor) -> bool | None:
    """Tell whether the rows of ``(rows, classes)`` are pixels or tokens rather than examples.

    A task may flatten or mask the positions after its head, or before it. Before the head, the
    first axis need not be the batch, as in a recurrent layer's state, so less counts as proof.

    Returns:
        None if compiled code hides the answer.
    """
    is_hidden = False
    queue: list[tuple[Any, int, bool]] = [(logits.grad_fn, len(logits), False)]
    for node, rows, is_behind_product in islice(queue, NODES_MAX):
        name, is_hidden = node.name(), is_hidden or is_compiled(node)
        shape: tuple[int, ...] = getattr(node, "_saved_self_sym_sizes", ())
        if len(shape) > 2:
            is_flattened = name.startswith(_RESHAPES) and prod(shape[:-1]) == rows
            is_proof = not is_behind_product or is_flattened or name.startswith("Index")
            if shape[0] != rows and is_proof and not _pools_time(node, shape, rows):
                return True
            continue  # The earlier layers may arrange an example in any way.
        earlier_rows = shape[0] if len(shape) == 2 and name.startswith(_SELECTIONS) else rows
        is_behind = is_behind_product or _is_product(node)
        queue += [(each, earlier_rows, is_behind) for each in _inputs_of(node)[0]]
    return None if is_hidden else False


def _pools_time(node: Any, shape: tuple[int, ...], rows: int) -> bool:
    """Tell whether an operation makes one row of each sequence in PyTorch's default layout."""
    if len(shape) != 3 or shape[1] != rows:
        return False
    name: str = node.name()
    if name.startswith("IndexBackward"):
        return len(node._raw_saved_indices) == 2  # A mask of tokens is a single index.
    return node._saved_index == _LAST if name.startswith("Select") else name.startswith(_POOLINGS)


def _inputs_of(node: Any) -> tuple[list[Any], list[Tensor]]:
    """Return the operations that have made an operation's inputs, and its trained inputs."""
    inner, leaves = [], []
    for each, _ in node.next_functions:
        if (leaf := getattr(each, "variable", None)) is not None:
            leaves.append(leaf)
        elif each is not None:
            inner.append(each)
    return inner, leaves


def _is_product(node: Any) -> bool:
    """Tell whether an operation may apply a weight, as any custom or scripted function may."""
    name: str = node.name()
    return name.startswith(_PRODUCTS) or hasattr(node, "apply") or "DifferentiableGraph" in name
