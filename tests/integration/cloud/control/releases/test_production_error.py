"""A release's error in the field: status, history and alerts; and what a decay must not remove."""

import math
import re
from argparse import ArgumentParser
from contextlib import nullcontext
from itertools import count

import pytest
from prometheus_client.parser import text_string_to_metric_families
from sqlalchemy import func, select, update

from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.console.cards import production_card
from hetertrain_cloud.console.screens import job
from hetertrain_cloud.console.screens.releases import ONE
from hetertrain_cloud.control import alerts
from hetertrain_cloud.control.db.tables import Job, Node, ProductionSample, Release
from hetertrain_cloud.control.releases import production_error, releases
from hetertrain_cloud.control.upkeep.yielding import Yielding
from hetertrain_cloud.operator import calls
from hetertrain_cloud.operator.commands import COMMANDS
from hetertrain_cloud.operator.releases import monitor_command
from hetertrain_cloud.schemas.production_error import FieldStatus
from hetertrain_cloud.server import exclusions
from hetertrain_cloud.store.supervisor_files import RELEASED_FILE
from hetertrain_cloud.text import production_text
from hetertrain_core.releases.canary.production_error import Window
from hetertrain_core.storage.records import FileFollower
from tests.support.cloud.clients import api_client
from tests.support.cloud.console import visit
from tests.support.cloud.control import JOB, enrol
from tests.support.cloud.rollouts import Cloud

NUMBERS = count()


def report(cloud, number, *errors, first=0):
    """Let cars report a new window each, a day later."""
    cloud.bench.clock.move(hours=24)
    for car, error in enumerate(errors, first):
        recent = Window(next(NUMBERS), error, 0.005, 0.2).to_bytes()
        cloud.say(number, car, is_good=True, metrics={"error": 0.1}, recent=recent)
    return cloud.show(number)["field"]


def complete(cloud, number):
    cloud.release()
    report(cloud, number, 0.1, 0.1, 0.1)
    assert cloud.show(number)["state"] == "complete"


@pytest.fixture
def cloud(bench):
    made = Cloud(bench, 5)
    complete(made, 1)
    return made


def test_decay_raises_an_alert_that_outlasts_a_restart_and_clears(any_bench):
    cloud = Cloud(any_bench, 3)
    complete(cloud, 1)
    assert cloud.alerts() == {}
    report(cloud, 1, 0.3, 0.31, 0.32)
    cloud.restart()
    assert cloud.alerts() == {
        "release_decayed": "slope-1 has degraded: median error is 0.3100 (3 vehicles), and "
        "the rule requires <= 0.2000."
    }
    (alert,) = (each for each in alerts.alerts(cloud.bench.plane) if each.kind == "release")
    assert "create slope --if-better 3%`" in alert.advice
    assert "old recordings" in alert.advice
    page = visit(cloud.bench, ONE, name="slope-1")
    assert (
        page.index("has degraded")
        < page.index("Production error")
        < page.index("before the release")
    )
    with cloud.bench.plane.database.read() as transaction:
        assert list(production_error.degraded_jobs(transaction)) == ["slope"]
    assert cloud.show(1)["state"] == "complete"
    report(cloud, 1, 0.1, 0.15, 0.3)
    assert cloud.alerts() == {}
    history = [(each["value"], each["state"]) for each in cloud.show(1, "/field")["items"]]
    assert history == [(0.1, "holds"), (0.31, "decayed"), (0.15, "holds")]


def test_the_decay_of_a_job_that_is_not_running_says_to_start_it(cloud):
    assert cloud.client.post("/api/v1/jobs", json=JOB | {"name": "slope"}).is_success
    report(cloud, 1, 0.3, 0.3, 0.3)
    cloud.alerts()
    (alert,) = (each for each in alerts.alerts(cloud.bench.plane) if each.kind == "release")
    assert "run `hetertrain job start slope`, wait for a better version, then" in alert.advice


def test_a_decay_gives_a_resting_job_its_cars_back_and_reaches_its_aggregator(cloud, monkeypatch):
    monkeypatch.setattr(exclusions, "CORE_SHARE", math.inf)
    plane, folder = cloud.bench.plane, cloud.bench.directory / "jobs"
    writer, yielding = exclusions.ExclusionsWriter(plane.database, folder), Yielding(plane)
    assert cloud.client.post("/api/v1/jobs", json=JOB | {"name": "slope"}).is_success
    with plane.database.begin() as transaction:
        job = transaction.get(Job, "slope")
        job.wanted, job.yields, job.yields_at = "running", "resting", plane.now()

    def review():
        yielding.review()
        writer.update("slope", is_starting=False)
        with plane.database.read() as transaction:
            yields = transaction.get(Job, "slope").yields
        return yields, FileFollower(RELEASED_FILE, folder / "slope").poll().decayed_at

    report(cloud, 1, 0.1, 0.1, 0.1)
    assert review() == ("resting", 0)
    report(cloud, 1, 0.3, 0.3, 0.3)
    assert review() == (None, int(plane.now().timestamp()))


@pytest.mark.slow
def test_silence_clears_no_alert_and_a_complete_successor_does(cloud):
    report(cloud, 1, 0.3, 0.3, 0.3)
    cloud.bench.clock.move(days=8)
    assert "it has no recent reports" in cloud.alerts()["release_decayed"]
    complete(cloud, 2)
    cloud.bench.clock.move(hours=1)
    assert (cloud.alerts(), cloud.show(1)["field"]["state"]) == ({}, "ended")


def test_old_windows_are_no_evidence(cloud):
    cloud.bench.clock.move(days=8)
    shown = cloud.show(1)["field"]
    assert (shown["state"], shown["value"], shown["silent"]) == ("unknown", None, 3)


@pytest.mark.parametrize(("broken", "text"), [(9.0, "(9)"), (math.nan, "(not finite)")])
def test_a_faulty_vehicle_is_named_and_does_not_count(cloud, broken, text):
    assert report(cloud, 1, broken, 0.1, 0.1)["state"] == "holds"
    assert list(cloud.alerts()) == ["release_outlier"]
    assert f"car-0 {text}" in cloud.alerts()["release_outlier"]


def test_labels_are_shown_by_the_api_prometheus_and_the_command(cloud, monkeypatch, capsys):
    enrol(cloud.bench, cloud.client, ["car-5", "car-6"], labels={"region": "south"})
    groups = report(cloud, 1, 0.25, 0.25, first=5)["groups"]
    assert {label: (each["value"], each["breaking"]) for label, each in groups.items()} == {
        "region=north": (0.1, 0),
        "region=south": (0.25, 2),
    }
    families = text_string_to_metric_families(cloud.client.get("/metrics").text)
    (errors,) = (each for each in families if each.name == "hetertrain_release_field_error")
    by_label = {sample.labels["label"]: sample.value for sample in errors.samples}
    assert by_label == {"": 0.1, "region=north": 0.1, "region=south": 0.25}

    lines = run_command(cloud, monkeypatch, capsys, "release monitor", "slope-1").splitlines()
    assert lines[0].startswith("slope-1: median error is 0.1000 (5 vehicles)")
    rows = [line.replace("│", " ").split() for line in lines]
    assert ["region=south", "0.2500", "0.2000", "2", "2"] in rows


def run_command(cloud, monkeypatch, capsys, name, *arguments):
    client = api_client(cloud.client)
    monkeypatch.setattr(calls, "connect", lambda _: nullcontext(client))
    command, parser = next(c for c in COMMANDS if c.name == name), ArgumentParser()
    command.add_arguments(parser)
    command.run(parser.parse_args(arguments))
    return capsys.readouterr().out


@pytest.mark.slow
def test_the_history_is_bounded_and_keeps_both_ends(cloud, monkeypatch):
    monkeypatch.setattr(production_error, "SAMPLES_MAX", 8)
    for day in range(12):
        report(cloud, 1, *[0.11 + day / 1000] * 2)
    values = [each["value"] for each in cloud.show(1, "/field")["items"]]
    with cloud.bench.plane.database.read() as transaction:
        assert transaction.scalar(select(func.count()).select_from(ProductionSample)) <= 8
    assert (values[0], values[-1]) == (0.1, 0.121)


def test_the_command_and_the_page_say_what_they_leave_out(cloud, monkeypatch, capsys):
    enrol(cloud.bench, cloud.client, ["car-5", "car-6"], labels={"region": "south"})
    for error in (0.11, 0.12, 0.13):
        report(cloud, 1, *[error] * 7)
    monkeypatch.setattr(monitor_command, "ROWS_MAX", 2)
    assert "2 of 4 samples" in run_command(cloud, monkeypatch, capsys, "release monitor", "slope-1")
    with cloud.bench.plane.database.begin() as transaction:
        release = transaction.get_one(Release, "slope-1")
        release.origin = release.origin.changed(contributors={"car-0": 0.5}, num_contributors=7)
    monkeypatch.setattr(production_card, "LINES_MAX", 1)

    async def by_region(page):
        await page.click("region", "tab")

    page = visit(cloud.bench, ONE, by_region, name="slope-1")
    assert "6 more contributors" in page
    assert "The chart omits 1 more label" in page


def test_a_label_with_too_many_values_is_named(cloud, monkeypatch, capsys):
    enrol(cloud.bench, cloud.client, ["car-5", "car-6"], labels={"region": "south"})
    monkeypatch.setattr(production_error, "GROUPS_MAX", 1)
    report(cloud, 1, *[0.11] * 7)

    said = "too many values to be listed: region"
    assert said in run_command(cloud, monkeypatch, capsys, "release monitor", "slope-1")
    assert said in visit(cloud.bench, ONE, name="slope-1")


def test_a_jobs_page_finds_its_complete_release_behind_many_newer_ones(cloud):
    with cloud.bench.plane.database.begin() as transaction:
        first = transaction.get_one(Release, "slope-1")
        row = {column.key: getattr(first, column.key) for column in Release.__table__.columns}
        row |= {"state": "failed", "created_at": cloud.bench.clock.now()}
        for n in range(2, 52):
            transaction.add(Release(**row | {"name": f"slope-{n}", "number": n}))
    assert cloud.client.post("/api/v1/jobs", json=JOB | {"name": "slope"}).is_success
    assert "slope-1 (version" in visit(cloud.bench, job.SCREEN, name="slope")


def test_late_failures_leave_a_fleet_its_only_model(cloud):
    frame = cloud.frames(0)[0]
    cloud.say(1, 3, state="taken_back", is_good=False)
    assert (
        "1 vehicle on which it failed has no model, such as car-3" in cloud.alerts()["release_kept"]
    )
    cloud.say(1, 4, state="taken_back", is_good=False)
    assert "no earlier release" in cloud.alerts()["release_kept"]
    assert (cloud.show(1)["state"], cloud.frames(0)[0]) == ("complete", frame)


def test_late_failures_in_a_decay_take_nothing_back_even_after_it(cloud):
    complete(cloud, 2)
    report(cloud, 2, 0.4, 0.4, 0.4)
    cloud.say(2, 3, 4, state="taken_back", is_good=False)
    assert "the data has changed" in cloud.alerts()["release_kept"]
    assert report(cloud, 2, 0.1, 0.1, 0.1)["state"] == "holds"
    cloud.restart()
    assert cloud.show(2)["state"] == "complete"


def test_only_a_release_without_a_predecessor_warns_of_that(bench):
    cloud = Cloud(bench, 3)
    cloud.release()
    assert "leave its 3 vehicles without a model" in cloud.show(1)["warnings"][-1]
    report(cloud, 1, 0.1, 0.1, 0.1)
    cloud.release()
    shown = cloud.show(2)
    assert (shown["warnings"], shown["fallback"][-17:]) == ([], "return to slope-1")


def test_a_take_back_says_what_vehicles_run_now(cloud):
    cloud.release()
    cloud.say(2, 0, 1, 3, 4)
    cloud.show(2)
    cloud.say(2, 3, 4, state="taken_back", is_good=False)
    cloud.show(2)
    cloud.say(1, 0, is_good=True)
    text = cloud.alerts()["release_taken_back"]
    assert re.search(r"2 vehicles [^.;,]*no model", text)
    assert re.search(r"1 vehicle [^.;,]*slope-1", text)
    assert re.search(r"1 vehicle [^.;,]*slope-2", text)


def test_a_successor_does_not_take_back_the_release_that_it_falls_back_to(cloud):
    cloud.say(1, 3, 4, state="taken_back", is_good=False)
    assert "release_kept" in cloud.alerts()
    complete(cloud, 2)
    assert (cloud.show(1)["state"], cloud.alerts()) == ("complete", {})
    assert "leave 2 of its 5 vehicles" in cloud.show(2)["fallback"]


def test_a_kept_release_does_not_read_the_fleet_in_each_round(cloud, monkeypatch):
    cloud.say(1, 3, 4, state="taken_back", is_good=False)
    assert cloud.show(1)["field"]["kept"]
    monkeypatch.setattr(releases, "active_vehicles", lambda _: pytest.fail("the fleet was read"))
    cloud.rollouts.advance()


@pytest.mark.variations
@pytest.mark.parametrize(("num_early", "num_late"), [(1, 1), (2, 3)])
@pytest.mark.parametrize(("error", "state"), [(0.4, "complete"), (0.1, "taken_back")])
def test_a_decay_before_the_rollout_ends_leaves_a_fleet_its_only_model(
    bench, num_early, num_late, error, state
):
    cloud = Cloud(bench, num_early + num_late)
    cloud.release(vehicles=3)
    report(cloud, 1, *[0.1] * num_early)
    report(cloud, 1, *[error] * num_early)
    assert cloud.show(1)["state"] == "rolling_out"
    cloud.say(1, *range(num_early, num_early + num_late), state="taken_back", is_good=False)
    assert cloud.show(1)["state"] == state
    assert ("release_decayed" in cloud.alerts()) == (state == "complete")


def relabel(cloud, region, *cars):
    with cloud.bench.plane.database.begin() as transaction:
        named = Node.name.in_([f"car-{car}" for car in cars])
        transaction.execute(update(Node).where(named).values(labels={"region": region}))


def test_the_last_vehicle_of_a_release_clears_its_decay(cloud):
    report(cloud, 1, 0.3, 0.3, 0.3)
    relabel(cloud, "south", 4)
    cloud.release(labels={"region": "north"})
    report(cloud, 2, 0.1, 0.1, 0.1, 0.1)
    assert report(cloud, 1, 0.3, first=4)["state"] == "decayed"
    assert report(cloud, 1, 0.1, first=4)["state"] == "holds"


def test_a_decay_ends_when_no_vehicle_is_left(cloud):
    report(cloud, 1, 0.3, 0.3, 0.3)
    with cloud.bench.plane.database.begin() as transaction:
        transaction.execute(update(Node).values(state="decommissioned"))
    cloud.bench.clock.move(hours=1)
    assert cloud.alerts() == {}


def test_a_new_window_is_stored_however_soon_it_follows_other_figures(cloud):
    """A gateway may forward a window only once, 30 seconds after its last report, or sooner."""
    cloud.bench.clock.move(minutes=20)
    cloud.say(1, 0, is_good=True, reports=100)
    cloud.show(1)
    cloud.bench.clock.move(seconds=29)
    cloud.say(1, 0, is_good=True, reports=101, recent=Window(0, 0.15, 0.005, 0.2).to_bytes())
    assert cloud.show(1, "/vehicles")["items"][0]["recent"]["value"] == 0.15


@pytest.mark.slow
def test_a_median_above_the_limit_is_not_said_to_meet_it(cloud):
    text = production_text.summary(parse(FieldStatus, report(cloud, 1, 0.19, 0.19, 0.25, 0.25)))

    assert re.findall(r"\d[\d.]*", text) == ["0.2200", "4", "0.2000", "2"]
