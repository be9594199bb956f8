"""The same task, with a model of 8-bit weights for the vehicles."""

import numpy as np
from task import Battery

# Current and temperature as on your own test bench, because no vehicle's data reaches the cloud.
# The file cuts off whatever lies beyond them, so they include the highest load in a frost.
BENCH = [(0, 40), (200, 40), (35, 20), (120, 20), (80, -10), (160, -10), (0, -30), (200, -30)]


class SmallBattery(Battery):
    def export(self, model, directory):
        from onnxruntime import quantization

        class Calibration(quantization.CalibrationDataReader):
            rows = iter(BENCH)

            def get_next(self):
                row = next(self.rows, None)
                return row and {"windows": np.array([[row]], np.float32)}

        super().export(model, directory)
        file = directory / "model.onnx"
        quantization.quant_pre_process(file, file)
        quantization.quantize_static(
            file,
            file,
            Calibration(),
            op_types_to_quantize=["Conv", "MatMul", "Gemm"],
            per_channel=True,
            activation_type=quantization.QuantType.QUInt8,
            weight_type=quantization.QuantType.QUInt8,  # Signed ones overflow on some x86 CPUs.
        )
        (directory / "model.safetensors").unlink()  # The graph no longer needs the float weights.
