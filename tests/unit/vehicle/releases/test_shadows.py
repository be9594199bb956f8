"""How a vehicle takes, compares and leaves a shadow."""

import pytest

from hetertrain._inference.released import find_release
from hetertrain_core.base.errors import TrainError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.releases.canary.canary_period import CanaryPeriod
from hetertrain_core.releases.canary.shadow import Paired
from hetertrain_core.releases.messages import Recall
from hetertrain_core.releases.release import UNCHECKED
from hetertrain_vehicle.releases.installation import Save
from hetertrain_vehicle.releases.model_slot import ACTIVATED, ModelSlot
from hetertrain_vehicle.releases.release_state import read_progress, write_progress
from tests.support.nodes.car import Car
from tests.support.nodes.releases import as_shadow, make_release, whole_number

WATCH = "error <= 1.05 * current for 20s"


class Shadowing(Car):
    """Release 1 is active, and release 2 is to be its shadow."""

    def __init__(self, directory):
        super().__init__(directory)
        self.old, self.first, _ = make_release(self.store, 1, WATCH)
        self.new, self.second, _ = make_release(self.store, 2, WATCH)
        self.order(self.first)
        self.look()

    def begin(self, **settings):
        self.settings = self.settings.model_copy(update=settings)
        self.start()
        self.order(self.first, as_shadow(self.second))
        return self.look()[self.new]

    def compare(self, seconds, candidate):
        for _ in range(seconds):
            model = find_release(self.folder)
            model.report(error=1.0)
            model.shadow().report(candidate={"error": candidate}, active={"error": 1.0})
            states = self.look()
        return states


@pytest.fixture
def car(tmp_path):
    return Shadowing(tmp_path)


def test_a_shadow_is_compared_over_a_restart_and_promoted_without_its_downloads(car):
    assert car.begin().why == "too few pairs of error: 0"
    car.compare(15, 0.9)
    car.releases.close()
    car.start()  # No order reaches it.
    car.look()
    states = car.compare(60, 0.9)
    paired = Paired.from_bytes(states[car.new].recent)
    assert (states[car.new].state, states[car.new].is_good) == ("shadow", None)
    assert (paired.value, paired.active, paired.pairs > 20) == (pytest.approx(0.9), 1, True)
    assert (whole_number(car.folder), states[car.old].metrics) == (1, {"error": 1})
    assert states[car.old].why == UNCHECKED, "the first release says so beside its window too"

    for file in car.store.iterdir():
        file.unlink()
    car.order(car.second)
    assert car.look(refusal="it drives")[car.new].state == "waiting"
    assert (car.look()[car.new].reports, whole_number(car.folder)) == (0, 2)
    assert find_release(car.folder).shadow().digest == car.old, "the two have changed places"


def test_a_shadow_that_orders_leave_out_is_deleted(car):
    car.begin()
    shadow = find_release(car.folder).shadow()
    car.order(car.first)
    assert car.new not in car.look()
    shadow.report(candidate={"error": 9.0}, active={"error": 1.0})
    assert not shadow.path.exists()
    assert car.look()[car.old].reports == 0


def test_a_cloud_cannot_activate_a_release_with_a_shadows_signature(car):
    car.begin()
    car.order(unpack(as_shadow(car.second).releases[0]))
    assert car.look()[car.new].state == "refused"
    assert whole_number(car.folder) == 1


@pytest.mark.parametrize(
    "settings",
    [
        {"accept_shadows": False},
        {"accept_models": ("other",)},
        {"key_holder_fingerprint": "0" * 64},
    ],
)
def test_an_owner_can_decline_shadows(car, settings):
    assert car.begin(**settings).state == "no_shadow"
    assert not (car.folder / car.new).exists()
    assert car.releases.lacks == []


def test_declining_ends_a_shadow_without_a_link_to_the_cloud(car):
    car.begin()
    car.settings = car.settings.model_copy(update={"accept_shadows": False})
    car.start()
    car.look()
    assert find_release(car.folder).shadow() is None


def test_a_pair_needs_both_values(car):
    car.begin()
    with pytest.raises(TrainError, match="'mse' for both"):
        find_release(car.folder).shadow().report(candidate={"mse": 1}, active={})


@pytest.mark.parametrize("state", ["lost", "of 0.6.0"])
@pytest.mark.parametrize("was_active", [False, True])
def test_a_rollback_never_goes_to_a_release_that_was_only_a_shadow(tmp_path, state, was_active):
    car = Car(tmp_path)
    (old, first, _), (new, second, _) = (make_release(car.store, number) for number in (1, 2))
    car.order(first if was_active else as_shadow(first))
    car.look()
    car.order(second, as_shadow(first))
    car.look()
    car.releases.close()
    (car.folder / "shadow").unlink()  # The power failed before its folder was deleted.
    progress, _ = read_progress(car.folder, silent_logger())
    for path in car.folder.glob("state.*" if state == "lost" else f"*/{ACTIVATED}"):
        path.unlink()
    if state != "lost":
        progress.used, progress.trials = [old, new], {old: CanaryPeriod()} | progress.trials
        write_progress(car.folder, Save(progress.model_dump(), is_decisive=True))

    car.start()
    car.order(Recall(releases=(("slope", new),)))
    car.look()

    assert ModelSlot(car.folder).current == (old if was_active else "")
