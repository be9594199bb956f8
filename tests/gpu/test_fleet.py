"""A packaged task in a sandboxed vehicle with an owner's limits, from ``job create`` to a release.

Without a real GPU, the vehicle trains on its CPU, as those of the other fleets do.
"""

import time

import pytest

from hetertrain._inference.released import find_release
from hetertrain._sandbox.sandbox import weaknesses
from tests.support.gpu import IS_REAL, needs_real_gpu
from tests.support.paths import ROOT
from tests.support.processes.over_the_air import create, fleet_of
from tests.support.processes.production import Production
from tests.support.waiting import WAIT_SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.broker]

TASK = (ROOT / "tests/support/tasks/gpu_faults.py").read_text()
COMPILED = TASK.replace(
    "        return nn.functional.cross_entropy(model(inputs), labels)\n",
    """        if getattr(self, "fault", "") == "compiled":
            # That mode also records a CUDA graph.
            self.squash = getattr(self, "squash", None) or torch.compile(
                lambda each: each.tanh() * 2, mode="reduce-overhead"
            )
            return nn.functional.cross_entropy(self.squash(model(inputs)), labels)
        return nn.functional.cross_entropy(model(inputs), labels)
""",
)
DEVICE = "cuda" if IS_REAL else "cpu"
LIMITS = ("--trainer-memory-mib", "6144", "--trainer-cpu-share", "0.5")
CARS = {
    "car": ("--labels", "data=workers", *LIMITS),
    "mislabelled": ("--labels", "data=workers", "--labels", "fault=label"),
    "compiling": ("--labels", "fault=compiled"),
    "lacking": ("--labels", "fault=kernel"),
}
"""All of them start at once, to save time. Without a real GPU, only the first one does."""
SECONDS_MAX = 90 if IS_REAL else WAIT_SECONDS


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    if weaknesses() and not IS_REAL:
        pytest.skip("this kernel lacks sandbox support")
    cars = [*CARS][: None if IS_REAL else 1]
    # A forked program would have imported PyTorch, with CUDA's libraries, outside the sandbox.
    made = Production(tmp_path_factory.mktemp("gpu"), cold=tuple(cars) if IS_REAL else ())
    try:
        made.start()
        made.run("publisher", "create", "anna")
        (made.directory / "sample").mkdir()
        create(made, "gpu", COMPILED)
        for car in cars:
            made.spawn(car, "vehicle", "--config", str(made.enrol(car)), *CARS[car])
        yield made
    finally:
        made.stop()


def wait_for(fleet, car, condition):
    """Wait, and fail with the logs that say why nothing happens."""
    deadline = time.monotonic() + SECONDS_MAX
    while not condition():
        is_hopeless = fleet.logs(car).count("task_raised") > 4 or fleet.processes[car].poll()
        if is_hopeless or time.monotonic() > deadline:
            pytest.fail(f"{fleet.logs('cloud')[-3000:]}\n\n{fleet.logs(car)[-12000:]}")
        time.sleep(0.3)


def assert_trains(fleet, car, devices, num_failures=0):
    """Wait for a car's update, and check on which device each of its trainers has trained."""

    def used():
        lines = fleet.logs(car).splitlines()
        return [line.split()[-1] for line in lines if line.startswith("training on")]

    wait_for(fleet, car, lambda: len(used()) >= len(devices) and car in fleet_of(fleet, "gpu"))
    failures = fleet.json("node", "show", car)["live"]["train_failures"]
    assert (used(), failures) == (devices, num_failures), fleet.logs(car)[-12000:]


@pytest.mark.soak
def test_a_sandboxed_vehicle_trains_within_its_limits_and_installs_the_release(fleet):
    assert_trains(fleet, "car", [DEVICE])
    wait_for(fleet, "car", lambda: fleet.json("job", "status", "gpu")["best_metrics"])
    fleet.run("release", "create", "gpu", "--share", "1")
    releases = fleet.directory / "car" / "state" / "car" / "releases" / "gpu"
    wait_for(fleet, "car", lambda: find_release(releases))


@needs_real_gpu
def test_a_bad_label_in_the_sandbox_costs_one_restart(fleet):
    assert_trains(fleet, "mislabelled", [DEVICE, DEVICE], num_failures=1)


@needs_real_gpu
def test_a_compiled_task_trains_in_the_sandbox(fleet):
    assert_trains(fleet, "compiling", [DEVICE])


@needs_real_gpu
def test_the_operator_learns_that_a_vehicle_has_moved_to_its_cpu(fleet):
    assert_trains(fleet, "lacking", [DEVICE, "cpu", DEVICE, "cpu"], num_failures=2)
    assert any("lacking" in each for each in fleet.json("job", "status", "gpu")["warnings"])


@needs_real_gpu
def test_the_doctor_trains_on_the_gpu_within_the_limits(fleet):
    settings = str(fleet.directory / "car" / "hetertrain.toml")
    fleet.environment["COLUMNS"] = "400"
    said = fleet._command("vehicle", "doctor", "--config", settings).stdout
    assert "cuda trains" in said, said
    assert "trained one step" in said, said
