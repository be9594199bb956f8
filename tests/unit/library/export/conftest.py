"""Shares the exporter's table of operators, which takes longer to build than a small export."""

from functools import cache

import pytest


@pytest.fixture(scope="package", autouse=True)
def _operators_built_once():
    from torch.onnx._internal.exporter._registration import ONNXRegistry

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            ONNXRegistry, "from_torchlib", staticmethod(cache(ONNXRegistry.from_torchlib))
        )
        yield
