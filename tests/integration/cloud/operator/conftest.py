"""An operator of the control plane ``bench``."""

from contextlib import nullcontext

import pytest

from hetertrain_cloud.operator import calls
from tests.support.cloud.operator import Operator
from tests.support.cloud.printing import printed  # noqa: F401


@pytest.fixture
def operator(bench, monkeypatch, capsys):
    made = Operator(bench, capsys)
    monkeypatch.setattr(calls, "connect", lambda _: nullcontext(made.client))
    return made
