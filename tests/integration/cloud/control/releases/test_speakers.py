"""Only a vehicle gives its verdict: by its signature, or without a key by its usual route."""

from dataclasses import replace
from itertools import count

import pytest

from hetertrain_cloud.control import alerts, shards
from hetertrain_cloud.control.db.tables import Node, Shard
from hetertrain_cloud.control.releases import verdicts
from hetertrain_cloud.server.leader.listener import Listener
from hetertrain_core.identity.security import Signer, load_or_make_key, make_request
from hetertrain_core.identity.signing import SignaturePendingError
from hetertrain_core.link.uplink.heartbeat import WINDOW_REPEAT_SECONDS, Heartbeat
from hetertrain_core.protocol.frames import normal
from hetertrain_core.protocol.messages import ReleaseState
from hetertrain_core.releases.signed_states import StateSigner, verified, with_signature
from tests.support.builders import make_state
from tests.support.cloud.control import enrol
from tests.support.cloud.depot import Depot
from tests.support.cloud.rollouts import Cloud

CARS = [f"car-{index}" for index in range(6)]
DIRECT = ""


class Fleet(Cloud):
    """Six cars, three gateways, and a release whose only stage has begun."""

    def __init__(self, bench):
        super().__init__(bench, len(CARS))
        enrol(bench, self.client, ["depot", "other"], role="edge")
        bench.plane.live.clock = lambda: bench.clock.now().timestamp()
        self.listener, self.numbers = Listener(bench.plane, None, None, None, None), count(0, 100)
        self.release(share=1.0)
        self.trial = ReleaseState(release=self.digests[1], state="in_use", metrics={"error": 1})
        self.good = replace(self.trial, is_good=True)
        self.bad = replace(self.trial, state="taken_back", is_good=False)

    def signed(self, car, *states, key=None, seconds=0):
        with self.bench.plane.database.read() as transaction:
            pem = transaction.get(Node, car).certificate
        (certificate := self.bench.directory / "car.crt").write_text(pem)
        sign = Signer(self.bench.directory / "keys" / f"{key or car}.key", certificate).sign
        return with_signature(car, states, int(self.bench.clock.now().timestamp()) + seconds, sign)

    def hear(self, route, releases=lambda _: (), job="fleet", **said):
        """Let all cars report by a route; ``releases`` returns what each says."""
        self.bench.clock.move(minutes=1)
        live = self.bench.plane.live
        states = [normal(make_state(car, releases=releases(car), **said)) for car in CARS]
        depot = Depot(route or "unused", job, first_number=next(self.numbers))
        for state in states:
            depot.hear(state, live.clock()) if route else live.see(state)
        parts = depot.told(live.clock()) if route else []
        for part in parts:
            self.listener.hear_members(part)
        return self.show(1)["state"]

    def records(self):
        with self.bench.plane.database.read() as transaction:
            return [record for *_, record in verdicts.read(transaction)]

    @property
    def is_alerted(self):
        return "verdicts_ignored" in [each.code for each in alerts.alerts(self.bench.plane)]


@pytest.fixture
def fleet(bench):
    return Fleet(bench)


@pytest.mark.variations
@pytest.mark.parametrize(("verdict", "outcome"), [("good", "complete"), ("bad", "taken_back")])
@pytest.mark.parametrize("usual", [DIRECT, "depot"])
def test_an_unsigned_verdict_counts_only_by_its_usual_route(fleet, usual, verdict, outcome):
    said = (getattr(fleet, verdict),)
    fleet.hear(usual)
    fleet.hear(usual, is_online=False)
    fleet.restart()
    assert fleet.hear("other", lambda _: said) == "rolling_out"
    assert fleet.is_alerted
    assert fleet.hear(usual, lambda _: said) == outcome
    assert not fleet.is_alerted


def test_a_retained_farewell_protects_a_car_that_has_not_driven_since_the_upgrade(fleet):
    fleet.hear(DIRECT, is_online=False)
    assert fleet.hear("depot", lambda _: (fleet.bad,)) == "rolling_out"


def test_a_gateway_without_a_job_is_no_route(fleet):
    assert fleet.hear("other", lambda _: (fleet.bad,), job="none") == "rolling_out"


def test_another_gateway_takes_over_only_after_a_week_of_its_own_without_the_usual_route(fleet):
    for _ in range(2):
        fleet.hear(DIRECT)
        fleet.bench.clock.move(days=30)
        assert fleet.hear("depot", lambda _: (fleet.bad,)) == "rolling_out"
    fleet.bench.clock.move(days=7)
    assert fleet.hear("depot", lambda _: (fleet.good,)) == "complete"


def test_an_unsigned_verdict_counts_at_once_in_the_shard_that_the_cloud_sends_it_to(fleet):
    enrol(fleet.bench, fleet.client, ["depot_fleet"], role="edge")
    with fleet.bench.plane.change("test") as change:
        where = {"host": "shard", "port": 1, "state": "serving", "seen_at": change.now}
        change.transaction.add(Shard(name="depot", is_listed=True, jobs=["fleet"], **where))
        change.transaction.flush()
        shards.store_list(change.transaction, change.now)
    fleet.hear(DIRECT)
    assert fleet.hear("depot_fleet", lambda _: (fleet.good,)) == "complete"


@pytest.mark.parametrize("route", [DIRECT, "other"])
def test_a_signed_verdict_counts_on_any_route(fleet, route):
    fleet.hear("depot", fleet.signed)
    assert fleet.hear(route, lambda car: fleet.signed(car, fleet.bad)) == "taken_back"


@pytest.mark.parametrize("route", [DIRECT, "depot"])
def test_neither_its_gateway_nor_the_broker_speaks_for_a_vehicle_that_signs(fleet, route):
    fleet.hear(route, fleet.signed)
    fleet.bench.clock.move(days=20)
    fleet.restart()
    for forge in (
        lambda _: (fleet.bad,),
        lambda car: (fleet.bad, fleet.signed(car, fleet.good)[-1]),
        lambda car: (fleet.bad, *fleet.signed(car)),
        lambda car: fleet.signed(car, fleet.bad, key="depot"),
        lambda car: fleet.signed(CARS[CARS.index(car) - 1], fleet.bad),
        lambda car: (fleet.bad, replace(fleet.signed(car)[0], why="ü", release="=")),
    ):
        assert fleet.hear(route, forge) == "rolling_out"
    assert not fleet.records()


def test_changed_pairs_metrics_and_codes_do_not_count(fleet):
    changed = replace(fleet.trial, recent=bytes(40), metrics={"error": 9.0}, codes=255)
    fleet.hear("depot", lambda car: (changed, fleet.signed(car, fleet.trial)[-1]))
    assert [(r.recent, r.paired, r.metrics, r.codes) for r in fleet.records()] == [
        (None, None, {}, 0)
    ] * len(CARS)


@pytest.mark.parametrize("lead_seconds", [0, 1 << 50])
def test_another_gateways_replay_does_not_replace_a_newer_report(fleet, lead_seconds):
    damaged = replace(fleet.trial, state="damaged")
    earlier = {car: fleet.signed(car, damaged, seconds=lead_seconds) for car in CARS}
    fleet.hear("other", earlier.get)
    fleet.hear("depot", lambda car: fleet.signed(car, fleet.trial))
    fleet.restart()
    fleet.hear("other", earlier.get)
    assert {each.state for each in fleet.records()} == {"in_use"}


def test_a_vehicle_whose_clock_jumps_is_still_heard(fleet):
    for seconds, state in ((3600, "downloading"), (-3600, "ready"), (1 << 50, "in_use")):
        said = {
            c: fleet.signed(c, replace(fleet.trial, state=state), seconds=seconds) for c in CARS
        }
        fleet.hear("depot", said.get)
        assert {each.state for each in fleet.records()} == {state}


def test_a_detectors_pass_does_not_count_without_the_counts_that_were_signed_with_it(fleet):
    fleet.roll_back(1)
    fleet.release("f1 >= 0.8 for 5s", share=1.0)
    bare = replace(fleet.good, release=fleet.digests[2])
    fleet.hear("depot", lambda car: (bare, fleet.signed(car, replace(bare, recent=b"counts"))[-1]))
    assert [each.is_good for each in fleet.records()] == [None] * len(CARS)


@pytest.mark.parametrize("signs", [True, False])
def test_a_renewal_says_whether_the_agent_signs_and_no_gateway_can_change_that(fleet, signs):
    fleet.hear("depot", (lambda _: ()) if signs else fleet.signed)
    for car in CARS:
        key = load_or_make_key(fleet.bench.directory / "keys" / f"{car}.key")
        request = make_request(key, car, signs_verdicts=signs)
        assert fleet.client.post("/api/v1/renewals", json={"request": request}).is_success
    assert fleet.hear("depot", lambda _: (fleet.good,)) == ("rolling_out" if signs else "complete")


def test_a_revocation_drops_what_the_gateway_has_vouched_for(fleet):
    fleet.hear("depot", lambda car: (fleet.bad,) * (car == CARS[0]))
    assert fleet.records()
    assert fleet.client.post("/api/v1/nodes/depot/revoke").is_success
    fleet.rollouts.advance()
    assert not fleet.records()
    assert fleet.hear("other", lambda _: (fleet.good,)) == "complete"


def test_a_revocation_drops_a_forgery_that_later_reports_carried_but_no_signed_verdict(fleet):
    fleet.hear("depot", lambda car: (fleet.good,) * (car in CARS[:2]))
    fleet.hear(DIRECT, lambda car: fleet.signed(car, fleet.good if car == CARS[0] else fleet.trial))
    fleet.restart()
    assert fleet.client.post("/api/v1/nodes/depot/revoke").is_success
    fleet.rollouts.advance()
    assert [each.is_good for each in fleet.records()].count(True) == 1


def test_a_slow_key_delays_a_verdict_but_is_not_kept_busy_by_figures():
    asked = []

    def sign(data):
        if data not in asked:
            asked.append(data)
            raise SignaturePendingError
        return bytes([asked.index(data)]), b""

    signer, state = StateSigner("car", sign), ReleaseState(release="a", state="in_use")
    for second in range(22):
        said = replace(state, reports=second, is_good=second >= 20 or None)
        sent = signer.signed((said,), second, second)
    found = verified("car", sent, lambda data, signature: asked[signature[0]] == data)
    assert (len(asked), found.states[0].is_good) == (2, True)


def test_a_vehicle_without_releases_pays_for_its_signature_only_after_it_connects():
    state = make_state("car", releases=with_signature("car", (), 1, lambda _: (b"x", b"")))
    heartbeat = Heartbeat(2.0)
    assert heartbeat.trimmed(state, 0.0) == state
    assert not heartbeat.trimmed(state, WINDOW_REPEAT_SECONDS).releases
    heartbeat.connected()
    assert heartbeat.trimmed(state, 99.0) == state
