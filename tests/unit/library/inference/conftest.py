import pytest
from structlog.testing import capture_logs

from hetertrain._inference import model_runner
from tests.support.nodes.model_folder import Vehicle


@pytest.fixture
def car(tmp_path, monkeypatch):
    monkeypatch.setattr(model_runner, "TICK_SECONDS", 3600)
    monkeypatch.setattr(model_runner, "configure_once", lambda _: None)
    with capture_logs() as log, Vehicle(tmp_path) as made:
        made.log = log
        yield made
