"""Simplifies a traced graph without making new weights of a large model's.

The optimiser would fold BatchNorm into convolutions, and store linear layers transposed. The graph
could then not refer to ``model.safetensors``, and a vehicle would download each weight twice.
onnxruntime makes the same changes when it loads the file.
"""

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

import onnx_ir as ir
import torch

FOLDED_BYTES_MAX = 1 << 16
"""A model of no more weights than this is simplified in full."""


def simplified(program: torch.onnx.ONNXProgram) -> ir.Model:
    """Return the optimised graph of a program that was exported with ``optimize=False``."""
    graph = program.model.graph
    floats = [
        (value, tensor.nbytes)
        for value in graph.initializers.values()
        if (tensor := value.const_value) is not None and tensor.dtype.is_floating_point()
    ]
    is_large = sum(num_bytes for _, num_bytes in floats) > FOLDED_BYTES_MAX
    kept = [value for value, _ in floats if is_large and value.shape and value.uses()]
    num_inputs = len(graph.inputs)
    graph.inputs.extend(kept)  # The optimiser takes no input for a constant.
    log = logging.getLogger("onnx_ir.passes.common.initializer_deduplication")
    level = log.level
    log.setLevel(logging.ERROR)  # It warns of each of them.
    try:
        with _small_constants_kept():
            program.optimize()
    finally:
        log.setLevel(level)
    inputs = program.model.graph.inputs
    while len(inputs) > num_inputs:
        inputs.pop()
    return program.model


@contextmanager
def _small_constants_kept() -> Iterator[None]:
    """Suspend the rules that remove ``x + 0`` and ``x * 1``, because they also remove the guard in
    ``log(x + 1e-8)``. Without these private names, verification decides.
    """
    with ExitStack() as stack:
        with suppress(ImportError, AttributeError):
            from onnxscript import rewriter
            from onnxscript.rewriter.rules.common import _no_op

            rules, inexact = rewriter._DEFAULT_REWRITE_RULES, list(_no_op.rules)
            stack.callback(setattr, rewriter, "_DEFAULT_REWRITE_RULES", rules)
            rewriter._DEFAULT_REWRITE_RULES = tuple(each for each in rules if each not in inexact)
        yield
