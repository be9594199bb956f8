"""What tasks do in an ``export`` of their own."""

import onnx
import torch
from torch import nn


class Wrapped(nn.Module):
    """A model between two functions."""

    def __init__(self, model, before=lambda x: x, after=lambda outputs: outputs):
        super().__init__()
        self.model, self.before, self.after = model, before, after
        self.training = model.training

    def forward(self, x):
        return self.after(self.model(self.before(x)))


def write_graph(model, path, example, *, is_free=True, input_names=("x",), **options):
    """Export with the TorchScript exporter, which takes milliseconds."""
    axes = {name: {0: "batch"} for name in input_names} if is_free else None
    options |= {"input_names": list(input_names), "dynamic_axes": axes}
    torch.onnx.export(model, (example,), path, dynamo=False, **options)


def quantise(path, calibration=None, *, to=None, name="x", **options):
    """Quantise a graph of one input: statically on some batches, or else dynamically."""
    from onnxruntime import quantization

    if calibration is None:
        quantization.quantize_dynamic(path, to or path, reduce_range=True)
        return

    class Batches(quantization.CalibrationDataReader):
        left = iter(calibration)

        def get_next(self):
            return next(({name: each.numpy()} for each in self.left), None)

    onnx.save(onnx.load(path), to := to or path)  # The next step cannot find external weights.
    quantization.quant_pre_process(to, to, skip_symbolic_shape=True)
    quantization.quantize_static(to, to, Batches(), reduce_range=True, **options)
