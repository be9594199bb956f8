"""The same task with 8-bit weights, calibrated well and badly."""

import numpy as np
from scenes import scenes
from task import Detect


class Calibrated(Detect):
    def calibration(self):
        """Return scenes that stand for your own test drives. No vehicle's data is in the cloud."""
        return np.concatenate([next(scenes(16, 7, light)) for light in (1.0, 0.6)])

    def export(self, model, directory):
        import onnx
        from onnxruntime import quantization

        class Calibration(quantization.CalibrationDataReader):
            feeds = ({"image": image[None]} for image in self.calibration())

            def get_next(self):
                return next(self.feeds, None)

        super().export(model, directory)
        file = directory / "model.onnx"
        onnx.save(onnx.load(file), file)  # The graph now contains its weights.
        quantization.quant_pre_process(file, file, skip_symbolic_shape=True)
        quantization.quantize_static(
            file,
            file,
            Calibration(),
            op_types_to_quantize=["Conv", "MatMul", "Gemm"],
            per_channel=True,
            activation_type=quantization.QuantType.QUInt8,
            weight_type=quantization.QuantType.QUInt8,  # Signed ones overflow on some x86 CPUs.
        )
        # With the quantiser's notes on shapes, a detector can fail on a frame without objects.
        (loaded := onnx.load(file)).graph.ClearField("value_info")
        onnx.save(loaded, file)
        (directory / "model.safetensors").unlink()


class OnZeros(Calibrated):
    def calibration(self):
        return self.inputs().numpy()  # This is the mistake that release create refuses.
