"""From a job's ``[record]`` to a sandboxed task that trains on the recordings: real processes."""

import can
import pytest

from hetertrain._sandbox.sandbox import weaknesses
from tests.support.logs.can_bus import DBC, frame
from tests.support.processes.production import Production
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.broker,
    pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support"),
]

TASK = """
import torch
import hetertrain


class Speeds(hetertrain.Task):
    def model(self, node):
        return torch.nn.Linear(1, 1)

    def train_batches(self, node):
        try:
            others = list(node.recordings.parent.iterdir())
        except PermissionError:
            others = []
        assert not others, "it can read other jobs' recordings"
        self.rows = torch.as_tensor(hetertrain.read_trips(node, ["Speed"], rate=10).windows(1)[:])
        return self.rows.split(10)

    def examples(self, node):
        return len(self.rows)

    def loss(self, model, batch):
        return (model(batch) - batch).square().mean()

    def evaluate(self, model, node):
        return {"mse": 0.0}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.01)
"""
JOB = """
[record]
signals = ["Speed"]
min_seconds = 5
min_trips = 1
"""


def test_a_car_records_before_the_jobs_start_survives_a_kill_and_trains_on_it(tmp_path):
    for name, text in {"car.dbc": DBC, "speeds.py": TASK, "job.toml": JOB}.items():
        (tmp_path / name).write_text(text)
    with can.Logger(tmp_path / "trip.log") as log:
        for number in range(6000):
            log(frame(256, f"{number % 200:02x}", timestamp=number / 10))
    fleet = Production(tmp_path)

    def counts(job="fleet"):
        return fleet.json("job", "status", job)["recording"]

    try:
        fleet.start()
        fleet.run("publisher", "create", "anna")
        car = ("vehicle", "--config", str(fleet.enrol("car")), "--record-signals=Sp*")
        car += (f"--signals=can:{tmp_path / 'trip.log'}", f"--signals-dbc-file={tmp_path}/car.dbc")
        fleet.spawn("car", *car)
        fleet.spawn("strict", "vehicle", "--config", str(fleet.enrol("strict")))
        task = ("--task", str(tmp_path / "speeds.py"), "--skip-export")
        fleet.run("job", "create", "fleet", str(tmp_path / "job.toml"), *task)
        wait_until(lambda: counts() == {"collecting": 1, "not_allowed": 1}, "both reasons")
        wait_until(lambda: any(tmp_path.glob("car/state/car/recordings/.open/*/*")), "a flush")
        fleet.processes["car"].kill()
        fleet.processes["car"].wait()

        fleet.run("job", "start", "fleet")
        fleet.spawn("car", *car, "--share-recordings")
        wait_until(lambda: fleet.contributors() == {"car"}, "an update")
        assert counts() == {"enough": 1, "not_allowed": 1}
        assert fleet.json("node", "show", "strict")["live"]["waiting_for"] == "enough recordings"

        # The trip under way lasts ten minutes, so only the first job's file can be enough.
        fleet.run("job", "create", "second", str(tmp_path / "job.toml"), *task)
        wait_until(lambda: counts("second").get("enough"), "the shared trip")
        assert fleet.json("job", "status", "second")["recording_span"]["kept_days_median"] == 90
        assert "│ second │ not started " in fleet.run("job", "list")
    finally:
        codes = fleet.stop()
    assert set(codes.values()) == {0}
    assert "train_failed" not in fleet.logs("car") + fleet.logs("strict")
