"""What the API and its texts say about the comparison of a release with the model before it."""

import json

import pytest
from sqlalchemy import update

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console.screens.releases import ONE
from hetertrain_cloud.control.db.tables import Node, Release, ReleaseVerdict
from hetertrain_cloud.decisions.canary import WEATHER
from hetertrain_cloud.schemas.shadows import ShadowStatus
from hetertrain_cloud.text import release_text
from hetertrain_core.releases.canary.detections import COUNTS, Detections
from hetertrain_core.releases.canary.production_error import NO_WINDOW
from hetertrain_core.releases.canary.shadow import Paired, Reference
from tests.support.cloud.console import visit
from tests.support.cloud.control import control_plane
from tests.support.cloud.rollouts import Cloud

RULE = "error <= 1.05 * current for 2h"


@pytest.fixture
def fleet(tmp_path):
    """Makes a cloud whose vehicles have reported under release 1, and are offered release 2."""
    with control_plane(tmp_path) as bench:

        def make(num_vehicles, watch=RULE, metrics=("error",), **wanted):
            cloud = Cloud(bench, num_vehicles)
            cloud.release("")
            said = dict.fromkeys(metrics, 1.0)
            cloud.say(1, *range(num_vehicles), is_good=True, reports=50, metrics=said)
            cloud.rollouts.advance()
            cloud.release(watch, **wanted)
            return cloud

        yield make


def compare(cloud, values, noise=0.005, **said):
    for car, value in enumerate(values):
        own = Paired(value, 1.0, noise, 7200.0, 7200, is_open=True)
        cloud.say(2, car, recent=NO_WINDOW + own.to_bytes(), **said)


def text(cloud):
    return "\n".join(release_text.comparison(parse(ShadowStatus, cloud.show(2)["canary"])))


def forget(cloud, node):
    for action in ("decommission", "forget"):
        assert cloud.client.post(f"/api/v1/nodes/{node}/{action}").is_success
    cloud.restart()


def test_three_of_three_vehicles_with_far_less_error_are_a_result(fleet):
    compare(cloud := fleet(3), [0.66, 0.06, 0.02])
    assert ": it is better\nclearly better on 3 of 3 vehicles and worse on 0" in text(cloud)
    assert "against" not in text(cloud), "medians of different vehicles imply another ratio"


def test_the_figure_is_the_one_that_decided(fleet):
    compare(cloud := fleet(10), [1.2, 1.22, 1.24, 1.26, 1.28, 1.3], is_good=True)
    shown = cloud.show(2)
    assert shown["state"] == "taken_back"
    assert release_text.change(parse(ShadowStatus, shown["canary"])) in shown["reason"]
    assert "it is clearly worse on 6 of 6" in shown["reason"]
    assert shown["canary"]["groups"]["region=north"]["interval"] == shown["canary"]["interval"]


def test_an_undecided_comparison_says_what_it_lacks(fleet):
    compare(cloud := fleet(6), [0.8, 1.2])
    assert "needs more vehicles" in text(cloud)
    compare(cloud, [0.99, 1.01] * 3, noise=0.2)
    assert "it may be better or worse; more driving narrows" in text(cloud)
    cloud.roll_back(2)
    assert "it may be better or worse; there was too little driving to tell" in text(cloud)


@pytest.mark.slow
def test_harmed_vehicles_are_named_until_the_retirement(fleet, monkeypatch):
    monkeypatch.setattr("hetertrain_cloud.control.releases.shadows.HARMED_NAMED", 2)
    compare(cloud := fleet(15), [1.1, 1.3, 1.2] + [0.9] * 12, is_good=True)
    with cloud.bench.plane.change("test") as change:
        change.find(Node, "car-0").labels = {"owner": "ida"}
    assert "worse on car-1 (1.300), car-2 (1.200) and 1 more" in text(cloud)
    assert "better overall, but worse on 3 vehicles" in visit(cloud.bench, ONE, name="slope-2")
    before = cloud.show(2)["canary"]
    monkeypatch.setattr("hetertrain_cloud.control.releases.rollout.rollout.KEPT", 0)
    monkeypatch.setattr("hetertrain_cloud.control.releases.rollout.rollout.INTERFACES_MAX", 0)
    assert cloud.show(2)["canary"] == before | {"harmed": [], "ratios": []}
    forget(cloud, "car-0")
    assert before["groups"].keys() - cloud.show(2)["canary"]["groups"].keys() == {"owner=ida"}
    with cloud.bench.plane.database.read() as transaction:
        assert "car-" not in json.dumps(transaction.get(Release, "slope-2").origin_json)


def test_forgetting_vehicles_does_not_turn_stored_narrow_misses_into_a_rollback(fleet):
    cloud, why = fleet(6), "error is 1.1, asked for is <= 1.05"
    cloud.say(2, 0, 1, state="taken_back", is_good=False, why=why)
    stored = Paired(1.1, 1.0, 0.105, 7200.0, 0, Reference.PHRASE).to_bytes()
    cloud.rollouts.hear()
    with cloud.bench.plane.database.begin() as transaction:
        transaction.execute(
            update(ReleaseVerdict).filter_by(release="slope-2").values(paired=stored)
        )
    cloud.restart()
    assert WEATHER in text(cloud)
    assert "2 vehicles rolled it back" in text(cloud)
    forget(cloud, "car-0")
    forget(cloud, "car-1")
    assert (cloud.show(2)["state"], cloud.show(2)["canary"]) == ("rolling_out", None)


@pytest.mark.parametrize(
    ("limit", "reference", "old", "shown"),
    [
        ("0.5", Reference.LIMIT, Detections(), "the limit 0.5"),
        ("current", Reference.SAME_INPUTS, Detections(600, 800), "0.6"),
    ],
)
def test_a_detector_has_its_pooled_scores(fleet, limit, reference, old, shown):
    cloud = fleet(3, f"f1 >= {limit} for 2h", ("f1", *COUNTS))
    own = Paired(0, 0.5, 0, 7200.0, 7200, reference).counted(Detections(900, 200), old)
    cloud.say(2, 0, 1, 2, recent=NO_WINDOW + own.to_bytes())
    assert text(cloud).startswith(f"pooled f1 0.9000 against {shown}")
    assert "it is better" in text(cloud)
    assert not cloud.show(2)["warnings"]


def test_a_comparison_that_0_6_0_stored_still_shows(fleet):
    old = {"verdict": "better", "vehicles": 9, "failing": 0, "seconds": 600.0, "value": 0.9}
    old |= {"active": 1.0, "change": -0.1, "margin": 0.011}
    old |= {"metric": "mae", "groups": {"region=north": dict(old)}}
    cloud = fleet(1)
    with cloud.bench.plane.change("test") as change:
        release = change.find(Release, "slope-2")
        release.origin = release.origin.changed(shadow=old)
    lines = ["mae -10.0% ± 1.1%: it is better", "9 vehicles, 10 min in all"]
    sent, shown = parse(ShadowStatus, old), parse(ShadowStatus, cloud.show(2)["shadow"])
    assert release_text.comparison(sent) == release_text.comparison(shown) == lines
    assert release_text.is_convincing(sent)
    assert "-10.0% ± 1.1%" in visit(cloud.bench, ONE, name="slope-2")


@pytest.mark.variations
@pytest.mark.parametrize(
    ("rule", "warning"),
    [
        ("roc_auc >= 0.9", "cannot see false alarms"),
        ("error_p95 <= 1", "cannot see false alarms"),
        ("f1 >= 0.8", "1 vehicle reported f1 without the counts"),
        ("mae <= current", "unchecked, unless the application runs the previous model too"),
        ("sensor2 <= 1", ""),
        ("quantile_loss <= 1", ""),
    ],
)
def test_a_rule_that_can_mislead_gets_a_warning(fleet, rule, warning):
    found = fleet(1, f"{rule} for 2h", ("f1",)).show(2)["warnings"]
    assert [warning in each for each in found] == [True] * bool(warning)
