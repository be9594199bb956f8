"""What tasks do in an ``export`` of their own."""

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


def quantise(path, calibration=None, *, to=None):
    """Quantise a graph whose input is ``x``: statically on some batches, or else dynamically."""
    from onnxruntime import quantization

    if calibration is None:
        quantization.quantize_dynamic(path, to or path, reduce_range=True)
        return

    class Batches(quantization.CalibrationDataReader):
        left = iter(calibration)

        def get_next(self):
            return next(({"x": each.numpy()} for each in self.left), None)

    quantization.quant_pre_process(path, to or path)
    quantization.quantize_static(to or path, to or path, Batches(), reduce_range=True)
