"""The control plane judges a vehicle alike on every route, and by codes rather than wording."""

import json
from dataclasses import replace

import pytest

from hetertrain import __version__
from hetertrain_cloud.control.api.system import _streamed
from hetertrain_cloud.control.db.tables import Release
from hetertrain_cloud.control.findings.diagnosis import explain
from hetertrain_cloud.control.nodes.job_news import JobPart
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.messages import Assignment, ReleaseState, WantedJob
from hetertrain_core.protocol.private import restate
from hetertrain_core.releases.canary.production_error import Window
from hetertrain_core.releases.signed_states import with_signature
from hetertrain_vehicle.releases.assignment import JobChoice
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.builders import make_state
from tests.support.cloud.control import enrol, say
from tests.support.cloud.depot import relay
from tests.support.cloud.diagnosis import says
from tests.support.cloud.rollouts import ORIGIN, Cloud

both_routes = pytest.mark.usefixtures("route")
DAMAGE = "package_damaged: task.py differs; the package is fetched again"


@pytest.fixture
def client(bench):
    enrol(bench, made := bench.client(), ["car"])
    return made


def alerts(client):
    return [each["code"] for each in client.get("/api/v1/alerts").json()["items"]]


@both_routes
def test_a_poor_headline_metric_is_noticed_while_the_rule_watches_another(bench):
    (cloud := Cloud(bench, 3)).release(watch="latency <= 20 for 5s")
    origin = ORIGIN.changed(metrics={"mae": 0.5}, headline={"name": "mae", "direction": "min"})
    with bench.plane.change("test") as change:
        change.find(Release, "slope-1").origin = origin
    figures = {"metrics": {"latency": 4.0, "mae": 9.0}, "reports": 400}
    cloud.say(1, 0, 1, 2, is_good=True, recent=Window(1, 4.0, 0.0, None).to_bytes(), **figures)
    assert "release_underperforms" in cloud.alerts()


@both_routes
@pytest.mark.parametrize(
    ("said", "is_damaged"),
    [
        ({"agent": __version__, "failure": "kaputt", "reasons": {"package_damaged": ()}}, True),
        ({"agent": __version__, "failure": DAMAGE, "reasons": {}}, False),
    ],
)
def test_damaged_code_raises_its_alert_and_is_no_failure_of_the_task(
    bench, client, said, is_damaged
):
    say(bench, "car", doing="train_failed", **said)
    assert ("package_damaged" in alerts(client)) is is_damaged
    assert bool(bench.plane.live.job_news.peek()) is not is_damaged


@both_routes
def test_diagnosis_and_coverage_name_a_differing_tensor():
    failure = "frozen tensors differ: stem.weight"
    case = says("training", "trains", failure=failure, reasons={"model_mismatch": ()})
    assert failure in explain(case).summary
    assert case.live.job_news.peek()["fleet", "car-1"].reason == failure


@both_routes
def test_the_api_shows_counters_and_the_privacy_budget(bench, client):
    state = restate(make_state("car", steps=900, train_failures=7), is_private=True)
    bench.plane.live.see(replace(state, epsilon_left=0.1))
    live = client.get("/api/v1/nodes/car").json()["live"]
    assert [live[key] for key in ("steps", "train_failures", "epsilon_left")] == [900, 7, 0.1]


def test_a_report_that_lacks_vehicles_raises_an_alert(bench, client):
    say(bench, "depot", role="edge")
    relay(bench.plane.live, "depot", make_state("car"), omitted=1)
    assert "vehicles_unreported" in alerts(client)


def test_the_stream_of_events_shows_binary_figures_and_no_signature():
    states = [ReleaseState(release="a", state="in_use", recent=b"\xff")]
    state = make_state("car", releases=with_signature("car", states, 1, lambda _: (b"x", b"")))
    (release,) = json.loads(json.dumps(_streamed(state)))["releases"]
    assert release["recent"] == "ff"


@both_routes
@pytest.mark.parametrize(
    ("owner", "job", "part"),
    [
        ({"accept_jobs": ("x" * 60,) * 3}, {}, JobPart.OPTED_OUT),
        ({"fleet_key": None}, {"package": "a" * 64}, JobPart.OPTED_OUT),
        ({"key_holder_fingerprint": "a" * 64}, {}, JobPart.OPTED_OUT),
        ({}, {"task": ""}, JobPart.OPTED_OUT),
        ({}, {"needs": ("cores >= 9999",)}, JobPart.UNSUITED),
        ({}, {"needs": ("package_format >= 9999",)}, JobPart.DECLINED),
        ({}, {}, JobPart.DECLINED),
    ],
)
def test_a_refusal_counts_by_its_code(tmp_path, owner, job, part):
    choice = JobChoice(
        VehicleSettings(node="car", state_directory=tmp_path, **owner), silent_logger()
    )
    wanted = WantedJob(**{"job": "fuel", "task": "not_installed:Fuel"} | job)
    choice.take(Assignment(node="car", number=1, jobs=(wanted,)))
    uplink = Uplink(make_state("car", refused_jobs=choice.refused), TIERS["t2"])
    sent = unpack(uplink.connected(0.0).send[0].frame)
    (live := LiveFleet()).see(replace(sent, refused_jobs={"fuel": "other words"}))
    assert live.job_news.peek()["fuel", "car"].part is part
