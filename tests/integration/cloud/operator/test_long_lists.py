"""Commands and the console show all of a list, or say what they leave out."""

import json

import pytest

from hetertrain_cloud.console.screens import compare, nodes, overview
from hetertrain_cloud.control.api import fleet, system
from tests.support.cloud.console import visit
from tests.support.cloud.control import JOB, enrol, say


@pytest.fixture
def cars(bench):
    """Three cars that each have a label, a position and an unmet rule of their own."""
    client = bench.client()
    for n in range(3):
        enrol(bench, client, [f"car-{n}"], labels={"depot": f"d{n}"})
        held = {"doing": "not_eligible", "waiting_for": f"Speed < {n}"}
        say(bench, f"car-{n}", latitude=48.0 + n, longitude=11.0, **held)


def add_jobs(bench, count):
    client = bench.client()
    for n in range(count):
        assert client.post("/api/v1/jobs", json=JOB | {"name": f"job-{n}"}).is_success


def test_a_nodes_libraries_come_last_and_unknown_releases_are_left_out(printed):
    node = {"inventory": {"python": "3.11.2"}, "releases": None, "doing": "train_failed"}
    text = printed("node show", "car", node)
    assert text.index("train failed") < text.index("python=3.11.2")
    assert "releases" not in text
    assert json.loads(printed("node show", "car --json", node)) == node


def test_a_long_field_counts_its_other_entries(printed):
    node = {"labels": [f"entry-{n}" for n in range(25)]}
    assert "entry-19 and 5 more" in " ".join(printed("node show", "car", node).split())
    assert json.loads(printed("node show", "car --json", node)) == node


@pytest.mark.usefixtures("cars")
@pytest.mark.parametrize("flags", [(), ("--json",)])
def test_a_list_says_that_its_limit_has_cut_it(operator, flags):
    assert "2 more" in operator.run("node list", "--limit", "1", *flags).err
    assert "more than 1" in operator.run("enrolment-token list", "--limit", "1", *flags).err
    assert not operator.run("node list", "--limit", "3", *flags).err


@pytest.mark.slow
def test_alerts_beyond_the_limit_are_counted(bench, operator, monkeypatch):
    for _ in range(51):
        bench.claim(operator.api, hours=48)
    bench.clock.move(hours=47.5)
    monkeypatch.setattr(system, "ALERTS_MAX", 2)
    counts = json.loads(operator.run("alerts", "--json").out)["by_code"]
    assert counts["claim_expiring"] == 51
    for flags in ((), ("--json",)):
        assert f"{sum(counts.values()) - 2} more alerts" in operator.run("alerts", *flags).err


def test_the_overview_counts_alerts_that_the_api_does_not_list(bench, monkeypatch):
    bench.plane.live.broker_error = "refused"
    monkeypatch.setattr(system, "ALERTS_MAX", 0)
    assert "more alert" in visit(bench, overview.SCREEN)


def test_software_versions_beyond_the_limit_are_counted(printed):
    counts = {"by_software": {"0.5.0": 9}, "left_out": {"by_software": 4}}
    assert "4 more versions" in printed("node software", "--json", counts, stream="err")


def test_a_refusal_counts_the_wrong_fields_that_it_does_not_name(operator):
    body = JOB | {f"unknown_{n}": 1 for n in range(30)}
    assert operator.api.post("/api/v1/jobs", json=body).json()["detail"].endswith("and 27 more")


@pytest.mark.usefixtures("cars")
def test_the_overview_counts_further_jobs_and_rules(bench, monkeypatch):
    add_jobs(bench, 3)
    monkeypatch.setattr(overview, "JOBS", 1)
    monkeypatch.setattr(overview, "RULES", 1)
    monkeypatch.setattr(fleet, "RULES_SHOWN", 2)
    text = visit(bench, overview.SCREEN)
    assert "2 more jobs" in text
    assert "2 more rules" in text


@pytest.mark.usefixtures("cars")
def test_the_menu_of_filters_and_the_map_count_what_they_lack(bench, monkeypatch):
    add_jobs(bench, 3)
    monkeypatch.setattr(nodes, "JOBS", 1)
    for limit in ("VALUES_SHOWN", "RULES_SHOWN", "POSITIONS_MAX"):
        monkeypatch.setattr(fleet, limit, 1)

    async def look(page):
        menu = dict(page.field("Add a filter").props["options"])
        for group in ("Job", "Label", "Blocked by rule"):
            assert [text.split()[0] for _, text in menu[group][1:]] == ["2"]
        await page.unfold("Map")

    assert "2 more nodes" in visit(bench, nodes.SCREEN, look)


def test_a_comparison_counts_the_jobs_that_it_lacks(bench, monkeypatch):
    add_jobs(bench, 4)
    monkeypatch.setattr(compare, "JOBS_MAX", 2)
    monkeypatch.setattr(compare, "JOBS", 3)
    assert "2 more jobs" in visit(bench, compare.SCREEN)
    assert "1 more job" in visit(bench, compare.SCREEN, query={"jobs": ["a", "b", "c"]})

    async def look(page):
        assert page.field("Add a job").props["options"][-1][1] == "1 more is not listed"

    assert "more job" not in visit(bench, compare.SCREEN, look, query={"jobs": "job-0"})


def test_an_alert_is_printed_whole_so_that_its_command_can_be_copied(bench, operator):
    bench.claim(operator.api, hours=48)
    bench.clock.move(hours=47.5)
    alerts, lines = json.loads(operator.run("alerts", "--json").out), operator.run("alerts").out
    (alert,) = (each for each in alerts["items"] if each["code"] == "claim_expiring")
    assert f"{alert['severity']}: claim_expiring" in lines
    assert f"\n  {alert['text']}\n  {alert['advice']}\n" in lines


def test_a_token_says_when_it_really_expires(operator):
    said = operator.run("token create", "long", "--scope", "jobs:read", "--days", "366").err
    tokens = json.loads(operator.run("token list", "--json").out)
    (token,) = (each for each in tokens if each["label"] == "long")
    assert f"it expires on {token['expires_at'][:10]}" in said
