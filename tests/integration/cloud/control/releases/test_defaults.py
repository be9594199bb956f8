"""A release without options is watched and staged, and the command signs no invented rule."""

import json
from dataclasses import replace
from datetime import timedelta

import pytest

from hetertrain_cloud.control.db.tables import Node, Release, ReleaseVerdict
from hetertrain_cloud.control.queries.job_results import JobResults
from hetertrain_cloud.control.releases import verdicts
from hetertrain_cloud.control.releases.create import defaults
from hetertrain_core.evaluation.evaluation import Headline
from hetertrain_core.releases.canary.production_error import Window
from hetertrain_core.releases.canary.shadow import Paired
from hetertrain_core.releases.record import ReleaseRecord
from tests.support.cloud.control import enrol
from tests.support.cloud.releases import PATH, client, create, run, weights_only
from tests.support.cloud.rollouts import Cloud

__all__ = ["client", "run", "weights_only"]
pytestmark = pytest.mark.usefixtures("weights_only")
DEFAULT, OWN = "mae <= 1.4 * current for 3h", "mae <= 0.6 for 1h"
LONG_AGO = 8 * 86_400.0


@pytest.fixture
def release(bench, run, client):
    """Create a release with the command, and let all vehicles use it and report ``metrics``."""

    def create(flags="", metrics=None, **said):
        ran = run(f"release create fleet --version 7 --json {flags}")
        assert ran.code == 0, ran.err
        made = client.get(f"{PATH}/{json.loads(ran.out)['name']}").json()
        now = bench.plane.now().timestamp()
        fields = {"state": "in_use", "why": "", "is_good": True, "heard_at": now, "reports": 90}
        record = ReleaseRecord(**fields | said, metrics=metrics or {}, progress_at=now)
        with bench.plane.database.begin() as transaction:
            if not made["origin"]["is_shadow"]:
                transaction.get_one(Release, made["name"]).state = "complete"
                nodes = transaction.query(Node).all()
                verdicts.write(transaction, {(made["name"], n.name): record for n in nodes})
        return made

    return create


def terms(made):
    return made["watch"], made["reports_min"], made["shares"], made["vehicles_min"]


def grow(bench, client, num):
    enrol(bench, client, [f"van-{i}" for i in range(num)], labels={"region": "south"})


@pytest.mark.slow
def test_the_command_signs_and_shows_a_rule_on_the_reported_metric(release, run, client):
    release(metrics={"mae": 0.2})
    ran = run("release create fleet --version 7")
    assert f"with the rule '{DEFAULT}' and 20 reports" in ran.err
    assert "warning" not in ran.err
    made = client.get(f"{PATH}/fleet-2").json()
    assert (json.loads(made["manifest"])["watch"], made["shares"]) == (DEFAULT, [1.0])


@pytest.mark.slow
def test_without_reports_a_plain_line_says_that_nothing_watches(release, run):
    release()
    ran = run("release create fleet --version 7")
    assert (ran.code, "warning" in ran.err) == (0, False)
    assert ran.out.count("nothing watches this release") == 1


@pytest.mark.slow
def test_a_large_fleet_is_staged_by_its_present_size(bench, client, release):
    grow(bench, client, 20)
    assert release(metrics={"mae": 0.2})["shares"] == [1.0]
    assert release(metrics={"mae": 0.2})["shares"] == [0.5, 1.0]
    enrol(bench, client, [f"bus-{i}" for i in range(20)])
    release(metrics={"mae": 0.2})
    assert create(client, version=7)["shares"] == [0.25, 1.0]


@pytest.mark.slow
def test_chosen_terms_are_inherited_until_one_release_turns_them_off(release):
    mae, chosen = {"mae": 0.2}, (OWN, 7, [0.3, 1.0], 2)
    assert terms(release(f"--watch '{OWN}' --reports 7 --share 30% --vehicles 2", mae)) == chosen
    assert terms(release("", mae)) == chosen
    assert terms(release("--watch none")) == ("", 20, [1.0], 1)
    assert terms(release("", mae)) == (DEFAULT, 20, [1.0], 1)


@pytest.mark.variations
@pytest.mark.slow
@pytest.mark.parametrize("watch", ["none", ""])
def test_the_api_turns_the_rule_off_only_if_asked(release, client, watch):
    release(metrics={"mae": 0.2})
    assert create(client, version=7, watch=watch)["watch"] == ""


@pytest.mark.slow
def test_a_rule_for_other_vehicles_is_not_inherited(bench, client, release):
    grow(bench, client, 2)
    release(f"--watch '{OWN}' --to label:region=south", {"mae": 0.2})
    assert release("--to label:region=north")["watch"] == DEFAULT


@pytest.mark.slow
@pytest.mark.parametrize("watch", ["rmse <= 1 for 1h", "disagreement <= 0.1 for 10m"])
def test_a_rule_on_a_metric_that_nobody_reports_is_replaced(release, watch):
    release(f"--watch '{watch}'", {"mae": 0.2})
    assert release()["watch"] == DEFAULT


@pytest.mark.slow
def test_a_metric_whose_reports_have_ended_is_not_watched(bench, release):
    ended_at = bench.plane.now().timestamp() - LONG_AGO
    stopped = {"recent": Window(1, 0.3, 0.0, 1.0).to_bytes(), "recent_at": ended_at}
    release("--watch 'rmse <= 1 for 1h'", {"rmse": 0.3, "mae": 0.2}, **stopped)
    assert release()["watch"] == DEFAULT


@pytest.mark.slow
@pytest.mark.parametrize(("is_in_use", "watch"), [(True, ""), (False, OWN)])
def test_an_application_that_has_fallen_silent_differs_from_a_parked_one(
    bench, release, is_in_use, watch
):
    then = bench.plane.now() - timedelta(seconds=LONG_AGO)
    release(f"--watch '{OWN}'", {"mae": 0.2}, heard_at=then.timestamp())
    with bench.plane.database.begin() as transaction:
        transaction.query(Node).update({"seen_at": bench.plane.now() if is_in_use else then})
    assert release()["watch"] == watch


def roll_back(run, name):
    assert run(f"release rollback {name} worse").code == 0


@pytest.mark.combinations
@pytest.mark.slow
@pytest.mark.parametrize(("flags", "watch"), [("", DEFAULT), (f"--watch '{OWN}'", OWN)])
@pytest.mark.parametrize("has_returned", [False, True])
def test_the_release_after_a_late_rollback_is_watched_and_staged(
    bench, client, release, run, flags, watch, has_returned
):
    grow(bench, client, 20)
    now, metrics = bench.plane.now(), {"mae": 0.2, "speed": 50.0}
    then = now.timestamp() - LONG_AGO
    window = {"recent": Window(1, 0.3, 0.0, 1.0).to_bytes(), "recent_at": then}
    heard_at = now.timestamp() if has_returned else then
    release(flags, metrics)
    release("", metrics)
    with bench.plane.database.begin() as transaction:
        rows = list(verdicts.read(transaction, ReleaseVerdict.release == "fleet-1"))
        aged = {(name, n): replace(each, heard_at=heard_at, **window) for name, n, each in rows}
        verdicts.write(transaction, aged)
        transaction.query(Node).update({"seen_at": now})
    roll_back(run, "fleet-2")
    assert terms(release()) == (watch, 20, [0.5, 1.0], 1)


@pytest.mark.slow
@pytest.mark.parametrize(("sound", "factor"), [({"accuracy": 0.9}, 0.95556), ({}, 0.73333)])
def test_a_rolled_back_score_sets_the_limit_only_without_a_sound_one(
    bench, release, run, sound, factor
):
    release("", sound, heard_at=bench.plane.now().timestamp() - LONG_AGO)
    release("", {"accuracy": 0.6})
    with bench.plane.database.begin() as transaction:
        transaction.query(Node).update({"seen_at": bench.plane.now()})
    roll_back(run, "fleet-2")
    assert release()["watch"] == f"accuracy >= {factor} * current for 3h"


@pytest.mark.slow
def test_the_command_signs_a_default_rule_in_the_jobs_declared_direction(release, monkeypatch):
    monkeypatch.setattr(JobResults, "headline", lambda _: Headline("loss", "max"))
    release(metrics={"loss": -0.2})
    made = release()
    assert (made["watch"], made["publisher"]) == ("loss >= 0.6 * current for 3h", "anna")


@pytest.mark.slow
def test_pinned_vehicles_keep_their_rule_and_get_no_stage(bench, client, release):
    grow(bench, client, 20)
    release(f"--watch '{OWN}'", state="undisclosed", is_good=None)
    assert terms(release()) == (OWN, 20, [1.0], 1)


@pytest.mark.slow
def test_an_unknown_direction_is_refused_with_the_remedy(release, run, client):
    release(metrics={"wobble": 0.2})
    ran = run("release create fleet --version 7")
    assert (ran.code, "--watch none" in ran.err) == (11, True)
    assert len(client.get(PATH).json()["items"]) == 1
    assert release("--watch 'wobble <= 1.4 * current for 3h'", {"wobble": 0.2})["watch"]
    assert release()["watch"].startswith("wobble <=")


@pytest.mark.variations
@pytest.mark.slow
@pytest.mark.parametrize("flags", ["", "--share 100%"])
def test_a_shadow_and_its_promotion_get_the_defaults(bench, client, release, run, flags):
    grow(bench, client, 20)
    release(metrics={"mae": 0.2})
    assert release(f"--shadow {flags}")["watch"] == DEFAULT
    made = json.loads(run("release promote fleet-2 --json").out)
    assert (made["shares"], made["num_vehicles"]) == ([0.5, 1.0], 15)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("watch", "reports"),
    [
        ("mae <= 100 * current for 3h", 20),
        ("mae >= 0.9 * current for 3h", 20),
        ("mae <= 1.4 * current for 1s", 20),
        ("accuracy >= 0.1 * current for 3h", 20),
        (DEFAULT, 1_000_000),
        (OWN, 1),
    ],
)
def test_the_command_signs_no_rule_that_the_cloud_has_invented(
    release, run, client, monkeypatch, watch, reports
):
    release(f"--watch '{OWN}'", {"mae": 0.2})
    monkeypatch.setattr(defaults, "_chosen_for", lambda *_: defaults.Choices(watch, reports))
    monkeypatch.setattr(defaults, "_still_applies", lambda *_: True)
    # An honest cloud would itself refuse the reversed rule.
    ran = run("release create fleet --version 7 --accept rule_reversed")
    assert "not signed: the cloud has chosen the rule" in ran.err
    assert client.get(f"{PATH}/fleet-2").json()["publisher"] is None


def with_defaults(bench, reporting, size=30):
    """Return a cloud, some of whose cars report, and its second release's first cars."""
    cloud = Cloud(bench, size)
    cloud.release("")
    cloud.say(1, *range(size), is_good=True)
    cloud.say(1, *range(reporting), is_good=True, reports=90, metrics={"mae": 0.2})
    cloud.show(1)
    bench.clock.at += timedelta(minutes=1)
    frame = cloud.release(None)
    return cloud, [car for car in range(size) if frame in cloud.frames(car)]


def compare(cloud, cars, ratio):
    paired = Paired(0.2 * ratio, 0.2, 0.001, 10_800.0, 120, is_open=True).to_bytes()
    said = {"reports": 120, "metrics": {"mae": 0.2 * ratio}, "recent": b"\xff" * 14 + paired}
    cloud.say(2, *cars, is_good=True, **said)
    return cloud.show(2)


@pytest.mark.slow
@pytest.mark.parametrize(("ratio", "state"), [(1.05, "complete"), (1.2, "taken_back")])
def test_a_few_reporting_vehicles_decide_and_their_pairs_meet_the_narrow_limit(bench, ratio, state):
    cloud, offered = with_defaults(bench, reporting=4)
    cloud.say(2, *offered[4:20])
    assert compare(cloud, range(4), ratio)["state"] == state


@pytest.mark.parametrize(("num_failing", "state"), [(2, "complete"), (3, "taken_back")])
def test_two_failures_among_six_reporting_vehicles_roll_nothing_back(bench, num_failing, state):
    cloud, _ = with_defaults(bench, reporting=6, size=12)
    cloud.say(2, *range(num_failing), is_good=False, why="its reports are not finite")
    cloud.say(2, *range(num_failing, 6))
    cloud.show(2)
    assert compare(cloud, range(num_failing, 6), 1.0)["state"] == state


@pytest.mark.slow
def test_a_default_stage_waits_three_days_for_vehicles_without_news(bench):
    cloud, offered = with_defaults(bench, reporting=30)
    assert (len(offered), compare(cloud, offered[:4], 1.0)["stage"]) == (15, 0)
    bench.clock.at += timedelta(days=3, minutes=1)
    cloud.rollouts.advance()
    cloud.client = bench.client()
    assert cloud.show(2)["stage"] == 1
