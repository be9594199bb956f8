"""A vehicle activates a release only if it has the declared signals."""

import pytest

from hetertrain._data.live.table import SignalsHeard, SignalTable
from hetertrain_core.protocol.signals.declaration import SignalInput, Target
from hetertrain_core.releases.release import DECLINED, LACKS_SIGNAL
from tests.support.nodes.car import Car
from tests.support.nodes.releases import make_release, whole_number

DECLARED = SignalInput(
    signals=["Speed", "Heat"], units=["m/s", ""], rate=10, window=3, target=Target(signal="Wear")
)
BOTH = {"Speed": 1.0, "Heat": 2.0}


class SensingCar(Car):
    """It uses a first release, and is offered a second that declares its input."""

    def __init__(self, directory, **more):
        super().__init__(directory)
        self.table = SignalTable(None)
        usual = {"signals": "file:none", "record_signals": ("*",)}
        self.settings = self.settings.model_copy(update=usual | more)
        self.start()
        self.order(make_release(self.store, 1)[1])
        self.look()
        self.name, self.offer, _ = make_release(self.store, 2, input=DECLARED)
        self.order(self.offer)
        self.look()

    def hear(self, values, seconds=5, refusal="", recorded=frozenset(), **more):
        for _ in range(seconds):
            self.releases.signal_check.on_signals(heard := SignalsHeard(values, False, **more))
            self.table.take(heard, self.now)
            self.wanted = self.releases.poll_signals(self.table, recorded, self.now)
            state = self.look(refusal=refusal).get(self.name)
        return state and (state.state, state.why)


def test_a_broken_sensor_keeps_the_previous_release_until_it_is_repaired(tmp_path):
    car = SensingCar(tmp_path)
    assert car.hear({}, 100) == ("waiting", "the source has not delivered Speed, Heat yet")
    assert car.hear({"Speed": 1.0}, 70) == ("waiting", f"{LACKS_SIGNAL}Heat has no valid value")
    assert whole_number(car.folder) == 1
    assert car.hear(BOTH) == ("in_use", "")
    assert car.hear({"Speed": 1.0}, 70) == ("in_use", f"{LACKS_SIGNAL}Heat has no valid value")


def test_a_charging_car_remembers_the_signals_of_its_last_drive_over_a_restart(tmp_path):
    car = SensingCar(tmp_path)
    assert car.hear(BOTH, 10, refusal="it drives") == ("waiting", "it drives")
    car.start()
    car.order(car.offer)
    car.hear({"Heat": 2.0}, 100, refusal="it is not night")
    assert car.hear({"Heat": 2.0})[0] == "in_use"


@pytest.mark.parametrize(("since", "state"), [({}, "in_use"), ({"Speed": 1.0}, "waiting")])
def test_recorded_signals_count_unless_the_source_now_runs_without_them(tmp_path, since, state):
    car = SensingCar(tmp_path)
    car.order()
    car.hear(BOTH, recorded=frozenset(BOTH))
    car.start()
    car.order(car.offer)
    assert car.hear(since, 8)[0] == state


def test_a_signal_that_never_comes_is_lacking_even_if_no_other_is_read(tmp_path):
    car = SensingCar(tmp_path)
    car.hear({})
    car.now += 1800
    assert car.hear({})[1].startswith(LACKS_SIGNAL)


def test_a_pinned_vehicle_that_shares_errors_needs_explicit_consent(tmp_path):
    car = SensingCar(tmp_path, key_holder_fingerprint="0" * 64, share_verdicts=True)
    assert car.hear(BOTH)[0] == "refused"
    assert car.settings.for_applications()["predict_signals"] == ()


@pytest.mark.parametrize("fault", [{"units": {"Speed": "V"}}, {"problems": {"Speed": "Secret"}}])
def test_a_wrong_unit_or_name_is_said_at_once_and_saves_the_next_download(tmp_path, fault):
    car = SensingCar(tmp_path)
    state, why = car.hear(BOTH, **fault)
    assert (state, why.startswith(LACKS_SIGNAL)) == ("waiting", True)
    assert ("Speed" in why, "Secret" in why) == (True, False)
    car.order(make_release(tmp_path / "cloud", 3, input=DECLARED)[1])
    car.look()
    assert not car.releases.lacks


def test_an_owner_who_forbids_a_signal_declines_the_release(tmp_path):
    car = SensingCar(tmp_path, predict_signals=("Speed",))
    state, why = car.hear(BOTH)
    assert (state, why.startswith(DECLINED), why.endswith("Heat")) == ("refused", True, True)
    assert not car.wanted


def test_a_vehicle_without_a_source_says_that_it_cannot_check(tmp_path):
    state, why = SensingCar(tmp_path, signals=None, record_signals=()).hear({})
    assert (state, "unchecked" in why) == ("in_use", True)
