"""What a vehicle says about a release's recent error, and what that costs."""

from dataclasses import replace

import pytest

from hetertrain_core.link.uplink.heartbeat import Heartbeat
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import NodeState, ReleaseState
from hetertrain_core.releases.canary.canary_period import CanaryPeriod
from hetertrain_core.releases.canary.production_error import Window
from tests.support.nodes.car import Car
from tests.support.nodes.releases import make_release, whole_number

STATE = NodeState(node="car", job="slope", cell="cloud", role="vehicle", tier="t1", is_online=True)


def passed(directory, watch="error <= 0.2 for 10s"):
    car = Car(directory)
    name, release, _ = make_release(car.store, 1, watch)
    car.order(release)
    car.look()
    assert car.drive(25, error=0.1)[name].is_good
    return car, name, release


@pytest.mark.parametrize(("watch", "limit"), [("error <= 0.2 for 10s", 0.2), ("", None)])
def test_a_decayed_model_stays_and_its_window_survives_a_restart(tmp_path, watch, limit):
    car, name, release = passed(tmp_path, watch)
    car.drive(50, error=1.0)
    car.releases.close()
    car.start()
    car.order(release)
    state = car.look()[name]
    window = Window.from_bytes(state.recent)
    assert (state.state, state.is_good, whole_number(car.folder)) == ("in_use", True, 1)
    assert (window.value, window.limit) == (pytest.approx(1.0, rel=0.1), limit)


def test_a_vehicle_that_withholds_verdicts_withholds_windows(tmp_path):
    car, name, release = passed(tmp_path)
    car.settings = car.settings.model_copy(update={"key_holder_fingerprint": "0" * 64})
    car.start()
    car.order(release)
    state = car.drive(20, error=1.0)[name]
    assert (state.state, state.recent, state.metrics) == ("undisclosed", b"", {})


def test_a_month_of_windows_costs_under_50_kb_at_the_fastest_heartbeat():
    trial, heartbeat, extra, sent = (
        CanaryPeriod(is_good=True, seconds=1e5),
        Heartbeat(2.0),
        0,
        set(),
    )
    plain = replace(STATE, releases=(ReleaseState(release="0" * 64, state="in_use"),))
    size = len(pack(plain))
    for _ in range(6):
        trial.add({"error": 0.1}, "")
        trial.pass_time(1200.0)
    days = 2
    for day in range(days):
        heartbeat.connected()
        for now in range(day * 86_400, day * 86_400 + 2400, 2):
            trial.add({"error": 0.1}, "")
            trial.pass_time(2.0)
            release = replace(plain.releases[0], recent=trial.window(None).to_bytes())
            frame = pack(heartbeat.trimmed(replace(plain, releases=(release,)), now))
            if len(frame) > size:
                extra += len(frame) - size
                sent.add(unpack(frame).releases[0].recent)
    assert len(sent) == 2 * days + 1, "every window is sent"
    assert extra * 31 / days < 50_000
