"""A vehicle activates only releases that its application has declared it can run."""

import json
import os
from dataclasses import replace

import pytest

from hetertrain._inference.released import find_release
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.signals.declaration import SignalInput
from hetertrain_core.releases.interface import shortened
from hetertrain_core.releases.messages import Alternatives, Recall
from hetertrain_core.releases.packages.packages import sign_release
from hetertrain_core.releases.standing import ReasonCode
from hetertrain_vehicle.releases.stored_assignment import StoredAssignment
from tests.support.nodes.car import Car
from tests.support.nodes.publishers import ANNA, LIST
from tests.support.nodes.releases import as_shadow, make_release, whole_number
from tests.support.nodes.virtual_agent import Data, Run

OLD = {"signals": ["Speed"], "units": ["m/s"], "classes": ["calm", "hasty"]}
NEW = {"signals": ["Speed", "Lane"], "units": ["m/s", "m"], "classes": ["calm", "hasty", "drowsy"]}
WATCH = "error <= 1.1 * current for 10s"
NAN = float("nan")


class DeclaringCar(Car):
    """It runs release 1 with the old interface. Release 2 has the new one."""

    def __init__(self, directory, watch=WATCH, first=OLD):
        super().__init__(directory)
        self.old, self.first, _ = make_release(self.store, 1, interface=first)
        self.new, self.second, _ = make_release(self.store, 2, watch, interface=NEW)
        self.order(self.first)
        self.look()
        self.drive(5, 1.0)

    def declare(self, *objects):
        (self.folder / "interfaces.json").write_text(json.dumps(objects))
        return self.look()

    def offer(self, *more):
        self.order(self.second, Recall(), *more)
        return self.look()[self.new]

    def restart(self, *order):
        self.start()
        self.order(*order)
        return self.look()


@pytest.fixture
def car(tmp_path):
    return DeclaringCar(tmp_path)


def test_a_release_waits_on_the_disk_until_the_application_can_run_it(car):
    car.declare(OLD)
    said = car.offer()
    assert (said.state, said.codes) == ("waiting", ReasonCode.UNFIT)
    assert said.why.endswith("cannot run it: it adds the signal Lane, it adds the class drowsy")
    assert car.restart(car.second)[car.old].state == "in_use"
    assert not car.releases.lacks
    assert car.declare(OLD, NEW)[car.new].state == "in_use"
    assert find_release(car.folder).shadow().digest == car.old


@pytest.mark.parametrize("objects", [[{}], [{"units": NEW["units"]}], [OLD, NEW]])
def test_only_the_keys_of_one_object_must_match(car, objects):
    car.declare(*objects)
    assert car.offer().state == "in_use"


AHEAD = {"signal": "Heat", "unit": "°C", "horizon_seconds": 2}
INPUT = {"signals": ["Speed", "Yaw"], "units": ["m/s", "deg/s"], "rate": 5, "window": 4}
CALLS = [{"feeds": {"": [4, 2]}, "reads": []}]
WINDOWS = [{"feeds": {"": [None] * 3}, "reads": []}]
OF_INPUTS = [
    {"signals": ["Yaw", "Speed"], "units": ["deg/s", "m/s"]},
    {"units": ["km/h", "deg/s"]},
    {"rate": 10},
    {"window": 8},
    {"offsets": {"Speed": 20}},
]
OF_OUTPUTS = [
    {"target": AHEAD | {"signal": "Oil"}},
    {"target": AHEAD | {"unit": "K"}},
    {"target": AHEAD | {"horizon_seconds": 4}},
    {"target": None},
    {"offsets": {"Heat": 90}},
    {"classes": ["hasty", "calm"]},
]


class SignalCar(Car):
    """It runs a signal task's release, and its application has written this list, if any."""

    def __init__(self, directory, objects=None):
        super().__init__(directory)
        self.first = self.offer().release
        if objects:
            (self.folder / "interfaces.json").write_text(json.dumps(objects))

    def offer(self, *more, classes=("calm", "hasty"), **changes):
        given = SignalInput(**INPUT | {"target": AHEAD} | changes)
        names = {"signals": [*given.signals], "units": [*given.units], "classes": [*classes]}
        name, release, _ = make_release(self.store, self.number + 1, input=given, interface=names)
        self.order(release, *more)
        return self.look()[name]


@pytest.mark.parametrize("objects", [None, CALLS, CALLS + WINDOWS])
def test_an_application_that_declares_nothing_keeps_the_meaning_of_its_release(tmp_path, objects):
    car = SignalCar(tmp_path, objects)
    for change in OF_INPUTS + OF_OUTPUTS:
        said = car.offer(**change)
        assert (said.state, said.codes) == ("waiting", ReasonCode.UNFIT), change
    respelt = {"units": ["mps", "°/s"], "target": AHEAD | {"unit": "degC"}}
    assert car.offer(**respelt, hold_seconds={"Yaw": 9}).state == "in_use"


def test_an_application_that_builds_any_windows_is_bound_only_to_the_outputs(tmp_path):
    car = SignalCar(tmp_path, WINDOWS)
    assert {car.offer(**change).state for change in OF_OUTPUTS} == {"waiting"}
    assert {car.offer(**change).state for change in OF_INPUTS} == {"in_use"}


def test_an_application_can_declare_a_rate_and_a_target_in_any_spelling(tmp_path):
    car = SignalCar(tmp_path, [{"rate": 10, "target_unit": "degC", "units": ["m/s", "°/s"]}])
    assert car.offer(rate=10, target=AHEAD | {"unit": "K"}).state == "waiting"
    assert car.offer(rate=10).state == "in_use"


def test_the_meaning_outlasts_a_rollback_to_no_model_and_a_restart(tmp_path):
    car = SignalCar(tmp_path)
    recall = Recall(releases=(("slope", car.first),))
    car.order(recall)
    car.look()
    assert find_release(car.folder) is None
    car.start()
    assert car.offer(recall, rate=10).state == "waiting"
    assert car.offer(recall).state == "in_use"


@pytest.mark.parametrize("first", [None, {"signals": [], "units": [], "classes": []}])
def test_what_the_active_release_does_not_declare_binds_nothing(tmp_path, first):
    assert DeclaringCar(tmp_path, first=first).offer().state == "in_use"


def test_an_application_without_the_old_interface_gets_no_shadow_and_passes_alone(car):
    car.declare(OLD, NEW)
    car.offer()
    car.declare(NEW)
    assert find_release(car.folder).shadow() is None
    assert car.drive(15, 0.9)[car.new].is_good


def test_a_downgraded_application_gets_the_old_model_and_fails_nothing(car):
    car.declare(OLD, NEW)
    car.offer()
    (car.folder / "interfaces.json").write_text(json.dumps([OLD]))
    for _ in range(9):
        find_release(car.folder).report(error=NAN)
    said = car.look(1000)[car.new]
    assert (said.state, said.is_good, whole_number(car.folder)) == ("waiting", None, 1)
    car.restart(car.second)
    car.declare(NEW)
    assert car.drive(15, 0.9)[car.new].is_good


def test_a_trial_pauses_while_no_release_fits(car):
    car.declare(OLD, NEW)
    car.offer()
    said = car.declare({"classes": ["other"]})[car.new]
    assert (said.state, said.codes) == ("in_use", ReasonCode.UNFIT)
    assert car.look(10_000)[car.new].is_good is None, "the silence is no failure"


def test_a_rollback_never_activates_an_unfit_release_and_keeps_it_for_later(car):
    car.declare(OLD, NEW)
    car.offer()
    car.declare(NEW)
    car.order(car.first, Recall(releases=(("slope", car.new),)))
    assert car.look()[car.old].codes == ReasonCode.UNFIT
    assert find_release(car.folder) is None
    car.restart()
    car.declare(OLD)
    assert whole_number(car.folder) == 1


def test_a_release_without_an_interface_fits_any_application(tmp_path):
    car = DeclaringCar(tmp_path, first=None)
    assert car.declare(OLD)[car.old].codes == 0
    assert car.offer().state == "waiting"


@pytest.mark.parametrize("is_assigned", [False, True])
def test_a_restarted_agent_activates_a_waiting_release_without_a_link(tmp_path, is_assigned):
    run = Run(tmp_path / "assigned", Data(), key_holder_fingerprint=None)
    run.start = lambda: None  # The broker never answers.
    car = DeclaringCar(tmp_path / ("assigned" if is_assigned else "own"))
    if not is_assigned:
        run.choice, run.settings = None, car.settings.model_copy(update={"job": "slope"})
    assert car.offer().state == "waiting"
    stored = run.choice or StoredAssignment(car.settings, silent_logger())
    stored.take(replace(stored.order, number=2, releases=(pack(car.second),)))
    (car.folder / "interfaces.json").write_text("[{}]")
    run.live(10)
    assert whole_number(car.folder) == 2


def write_pipe(path):
    path.unlink()
    os.mkfifo(path)


@pytest.mark.parametrize(
    ("damage", "text"),
    [
        (lambda path: path.write_text('[{"classes": ["ca'), "Invalid JSON"),
        (lambda path: path.write_text('[{"clases": []}]'), "at 0.clases"),
        (lambda path: path.write_text('[{"inputs": [{"name": "x"}]}]'), "Field required"),
        (lambda path: path.write_text('[{"classes": ["\\ud800"]}]'), "Invalid JSON"),
        (lambda path: path.write_text("[" * 100_000), "Invalid JSON"),
        (lambda path: os.truncate(path, 1 << 30), "larger than"),
        (write_pipe, "not a plain file"),
    ],
)
def test_a_damaged_file_holds_back_only_another_interface(car, damage, text):
    damage(car.folder / "interfaces.json")
    said = car.offer()
    assert (said.state, text in said.why) == ("waiting", True), said.why
    car.order(make_release(car.store, 3, interface=OLD)[1])
    car.look()
    assert whole_number(car.folder) == 3


def test_a_damaged_file_does_not_prevent_a_rollback(car):
    car.declare(OLD, NEW)
    car.offer()
    (car.folder / "interfaces.json").write_text("[")
    car.order(Recall(releases=(("slope", car.new),)))
    car.look()
    assert whole_number(car.folder) == 1


def test_a_long_list_is_compared_by_its_digest(car):
    classes = [f"sign {index}" for index in range(1000)]
    name, release, _ = make_release(car.store, 3, interface=shortened(OLD | {"classes": classes}))
    car.order(release)
    assert car.declare({"classes": classes[::-1]})[name].state == "waiting"
    assert car.declare({"classes": classes})[name].state == "in_use"


def test_an_unfit_shadow_is_neither_downloaded_nor_linked(car):
    car.declare(OLD)
    car.order(car.first, as_shadow(car.second))
    assert car.look()[car.new].state == "no_shadow"
    assert not (car.folder / car.new).exists()
    assert car.declare(OLD, NEW)[car.new].state == "shadow"


def test_an_earlier_release_serves_a_new_car_and_repairs_a_waiting_one(car):
    car.declare(OLD)
    (car.folder / car.old / "model.safetensors").write_bytes(b"damaged")
    states = car.restart(car.second, Recall(), Alternatives(earlier=(pack(car.first),)))
    assert [(each.state, each.codes) for each in states.values()] == [
        ("waiting", ReasonCode.UNFIT),
        ("in_use", 0),
    ]
    assert whole_number(car.folder) == 1
    assert car.declare(NEW)[car.new].state == "in_use"


def test_a_held_release_waits_only_while_the_active_one_works(car):
    car.declare(OLD, NEW)
    said = car.offer(Alternatives(held=(car.new,)))
    assert (said.state, said.codes) == ("waiting", ReasonCode.HELD)
    assert car.declare(NEW)[car.new].state == "in_use"


def again(release, number, signed_number=None):
    retry = number if signed_number is None else signed_number
    signature = sign_release(release.manifest, "anna", ANNA, LIST, retry=retry).signature
    return Alternatives(retries=((number, pack(replace(release, signature=signature))),))


def fail(car):
    for _ in range(3):
        find_release(car.folder).report(error=NAN)
    assert car.look()[car.new].state == "taken_back"


def test_each_signed_retry_gives_one_more_trial(car):
    car.declare(OLD, NEW)
    car.offer()
    fail(car)
    for forged in (again(car.second, 1, 0), again(car.second, 2, 1), again(car.second, 0)):
        assert car.offer(forged).state == "taken_back"
    said = car.restart(car.first, Recall(), again(car.second, 1))[car.new]
    assert (said.state, said.is_good, said.codes & ReasonCode.RETRIED) == ("in_use", None, 1024)
    fail(car)
    assert car.restart(car.second, again(car.second, 1))[car.new].state == "taken_back"
    car.offer(again(car.second, 2))
    assert car.drive(70, 0.9)[car.new].is_good


def test_no_retry_undoes_a_recall(car):
    car.declare(OLD, NEW)
    car.offer()
    car.order(Recall(releases=(("slope", car.new),)))
    car.look()
    assert car.offer(again(car.second, 1)).state == "taken_back"
