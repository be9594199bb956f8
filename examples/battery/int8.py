"""The same task, with a model of 8-bit weights for the vehicles."""

from task import Battery


class SmallBattery(Battery):
    def export(self, model, directory):
        from onnxruntime.quantization import quant_pre_process, quantize_dynamic

        super().export(model, directory)
        file = directory / "model.onnx"
        quant_pre_process(file, file)
        quantize_dynamic(file, file, reduce_range=True)
        (directory / "model.safetensors").unlink()  # The graph no longer needs the float weights.
