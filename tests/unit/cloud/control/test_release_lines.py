"""Where two lines about one release seem to contradict each other, a third says why they do not."""

from argparse import Namespace

import pytest

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console.screens.releases import ONE
from hetertrain_cloud.operator.releases.monitor_command import _show_production
from hetertrain_cloud.operator.summaries import show_release
from hetertrain_cloud.schemas.production_error import FieldStatus, Shortfall
from hetertrain_cloud.schemas.releases import ReleaseStory
from hetertrain_cloud.text import production_text
from hetertrain_core.releases.canary.production_error import NO_WINDOW, Window
from hetertrain_core.releases.canary.shadow import Paired
from tests.support.cloud.clients import api_client
from tests.support.cloud.console import visit
from tests.support.cloud.control import control_plane
from tests.support.cloud.rollouts import Cloud

RULE = "error <= 1.05 * current for 2h"


@pytest.fixture
def cloud(tmp_path):
    with control_plane(tmp_path) as bench:
        cloud = Cloud(bench, 6)
        cloud.release("")
        cloud.say(1, *range(6), is_good=True, reports=50, metrics={"error": 1.0})
        cloud.rollouts.advance()
        yield cloud


def compare(cloud, ratio, recent=None, noise=0.002):
    window = Window(1, recent, 0.005, 1.0).to_bytes() if recent else NO_WINDOW
    pair = Paired(ratio, 1.0, noise, 7200.0, 7200).to_bytes()
    cloud.say(2, *range(6), is_good=True, recent=window + pair)


def shown(cloud, capsys, number=2):
    show_release(Namespace(json=False, url=""), parse(ReleaseStory, cloud.show(number)))
    return capsys.readouterr().out


def assert_said(cloud, capsys, *texts):
    for page in (shown(cloud, capsys), visit(cloud.bench, ONE, name="slope-2")):
        assert [text for text in texts if text not in page.lower()] == [], page


def test_a_better_canary_beside_a_degraded_release(cloud, capsys):
    cloud.release(RULE)
    compare(cloud, 0.8, recent=2.0)
    assert_said(cloud, capsys, "it is better", "has degraded", "judges only the two models")


def test_a_worse_canary_beside_a_complete_release(cloud, capsys):
    cloud.release(RULE)
    compare(cloud, 1.03, recent=0.9)
    assert_said(cloud, capsys, "it is worse", "the rule is met", "still meets the rule")


def test_a_late_miss_beside_a_complete_release(cloud, capsys):
    cloud.release(RULE)
    compare(cloud, 1.06, noise=0.2)
    assert_said(cloud, capsys, "complete", "misses the rule", "for a rollback")


def test_a_better_canary_beside_a_rule_that_asks_for_more(cloud, capsys):
    cloud.release("error <= 0.8 * current for 2h")
    compare(cloud, 0.9)
    assert_said(cloud, capsys, "rolled back", "it is better", "requires a ratio <= 0.8")


def test_a_better_canary_beside_a_rollback_by_hand(cloud, capsys):
    cloud.release(RULE)
    compare(cloud, 0.8)
    cloud.rollouts.advance()
    cloud.roll_back(2)
    assert_said(cloud, capsys, "it is better", "rolled back for another reason")


def test_identical_results_are_not_said_to_be_better_or_worse(cloud, capsys):
    cloud.release(RULE)
    compare(cloud, 1.0, noise=0.0)
    assert_said(cloud, capsys, "both models have the same results")


def test_a_rule_that_is_met_beside_vehicles_that_have_failed_or_not_checked_it(cloud, capsys):
    cloud.release(RULE)
    window = Window(1, 0.9, 0.005, 1.0).to_bytes()
    cloud.say(2, *range(5), is_good=True, recent=window, why="there is nothing to compare it with")
    cloud.say(2, 5, state="taken_back", is_good=False)
    assert_said(cloud, capsys, "the rule is met", "leaves out 1 vehicle", "own first results")


def test_a_release_that_no_vehicle_uses_says_so_in_each_command(cloud, capsys):
    cloud.release(RULE)
    compare(cloud, 0.8)
    cloud.say(1, *range(6), state="replaced", is_good=True)
    cloud.rollouts.advance()
    assert shown(cloud, capsys, 1).startswith("Release slope-1: replaced\n")
    cloud.release(RULE, shadow=True)
    for name in ("slope-1", "slope-3"):
        _show_production(api_client(cloud.client), Namespace(name=name, json=False))
    assert capsys.readouterr().out.splitlines() == [
        "slope-1: it is not monitored, because its state is replaced.",
        "slope-3: it is not monitored, because its state is shadow.",
    ]


FAR = Shortfall(metric="error", held_out=0.1, vehicles=3, reporting=3, worst={})
FIGURES = {"metric": "error", "sign": "<=", "vehicles": 3, "value": 2.0, "limit": 2.9}


@pytest.mark.parametrize(
    ("status", "said", "unsaid"),
    [
        ({"state": "holds", "shortfall": FAR}, "is met, but some vehicles are far worse", "\n"),
        ({"state": "decayed", "breaking": 2}, "2 of them break their own limits", "2.9"),
        ({"state": "uncertain", "breaking": 2}, "2 of them break their own limits", "2.9"),
        ({"state": "decayed", "vehicles": 1}, "too few vehicles report", "has degraded"),
        ({"vehicles": 0, "shortfall": FAR}, "since its activation", "no vehicle has sent"),
        ({"state": "unwatched", "limit": None}, "no rule sets a limit", "there is no rule"),
    ],
)
def test_the_production_line_agrees_with_its_own_figures(status, said, unsaid):
    text = production_text.summary(FieldStatus(**FIGURES | status))
    assert said in text
    assert unsaid not in text
