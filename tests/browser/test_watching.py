"""What one sees: a fleet at work, and whatever nodes call themselves as text."""

from __future__ import annotations

import re
from math import inf
from typing import Literal

import pytest
from playwright.sync_api import Page, expect

from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import NOT_ELIGIBLE
from hetertrain_core.transport import mqtt
from tests.browser.conftest import MARKUP
from tests.browser.looking import ALL, PHONE, Looker, go, reads, until
from tests.support.builders import make_state, unmet_rule
from tests.support.plugins.marks import with_soak
from tests.support.processes.production import Production
from tests.support.waiting import WAIT_SECONDS

pytestmark = [pytest.mark.broker, pytest.mark.slow]
SIGNAL = "Vehicle.Powertrain.TractionBattery.Charging.IsCharging == true"
BEYOND = """() => {
  const range = document.createRange();
  range.selectNodeContents(document.querySelector("main"));
  return Math.max(...[...range.getClientRects()].map((rect) => rect.right));
}"""
"""How far to the right anything reaches, also where it is cut off."""
IN_AN_HOUR = """() => {
  const at = new Date(Date.now() + 3600e3);
  return new Date(at - at.getTimezoneOffset() * 60e3).toISOString().slice(0, 16);
}"""
"""As a field for times has it, which is that of the viewer's clock."""
VERSION = r"Version\s+([\d,]+)"
CHANGING = (
    "Approve|Revoke|Decommission|Forget|Labels|Set a label|"
    "Start|Pause|Stop|Roll back.*|Exclude.*|Keep permanently|Edit|"
    "New job|Add a .*|Create.*|Delete|New user|Deactivate|Activate|Change role|Set password|More|"
    "Show the last lines|New query"
)
WITHOUT_CHANGES = ("", "compare?jobs=fleet&jobs=fleet", "jobs/fleet/refusals", "audit", "settings")
"""The screens on which no role can change anything."""


def test_the_overview_links_to_the_release_and_shows_versions_rise(
    page: Page, fleet: Production
) -> None:
    go(page, "")
    expect(page.get_by_role("link", name="fleet-1 (version")).to_be_visible()
    page.evaluate("window.isTheSame = true")
    until(page, lambda: reads(page, VERSION) is not None, "a version")
    seen = reads(page, VERSION)
    fleet.steps.until(lambda: reads(page, VERSION) != seen, "the next version")
    assert page.evaluate("window.isTheSame"), "without loading the page again"


def test_the_fleet_is_found_by_name_and_by_what_it_does(page: Page) -> None:
    go(page, "nodes")
    rows = page.get_by_role("table", name="Nodes").get_by_role("row")
    expect(rows.get_by_role("link", name="car-0")).to_be_visible()
    page.get_by_label("Name contains").fill("car-1")
    expect(rows.get_by_role("link", name="car-0")).to_have_count(0)
    expect(rows.get_by_role("link", name="car-1")).to_be_visible()
    page.reload()
    expect(page.get_by_label("Name contains")).to_have_value("car-1")
    expect(rows.get_by_role("link", name="car-0")).to_have_count(0)


def test_an_online_node_is_seen_now_and_its_times_are_in_the_viewers_zone(page: Page) -> None:
    go(page, "nodes/car-0")
    assert reads(page, r"Last seen\s+(\w+)") == "now"
    until_when = page.locator(".check time")
    expect(until_when).to_have_attribute("datetime", re.compile(r"^20\d\d-.*T.*Z$"))
    expect(until_when).not_to_have_text(re.compile(r"\dT\d|Z$"))


def test_the_fleet_is_sorted_by_a_column_and_back(page: Page) -> None:
    go(page, "nodes?role=vehicle")
    table = page.get_by_role("table", name="Nodes")
    sent = table.get_by_role("columnheader", name="Sent")

    def is_first(node: str, other: str) -> bool:
        names = table.locator("td.is-first a").all_inner_texts()
        return names.index(node) < names.index(other)

    sent.get_by_role("button").click()
    until(page, lambda: is_first("car-0", "hostile"), "who has sent most first")
    expect(sent).to_have_attribute("aria-sort", "descending")
    sent.get_by_role("button").click()
    until(page, lambda: is_first("hostile", "car-0"), "who has sent least first")
    page.reload()
    expect(sent).to_have_attribute("aria-sort", "ascending")
    assert is_first("hostile", "car-0")
    table.get_by_role("columnheader", name="Node").get_by_role("button").click()
    until(page, lambda: is_first("car-0", "hostile"), "the order of names")
    assert page.url.endswith("nodes?role=vehicle")


def test_what_nodes_do_is_counted_of_those_that_are_asked_for(page: Page) -> None:
    go(page, "nodes?contains=car-0")
    bar = page.get_by_role("img", name="Nodes by status")
    expect(bar).to_have_attribute("aria-label", re.compile(r"^Nodes by status: 1 [a-z ]+$"))


def test_changes_are_found_by_time_in_the_viewers_zone(page: Page) -> None:
    go(page, "audit")
    rows = page.get_by_role("table", name="Changes, newest first").get_by_role("row")
    expect(rows.nth(1)).to_be_visible()
    soon = page.evaluate(IN_AN_HOUR)
    add_filter = page.get_by_label("Add a filter")
    add_filter.select_option("since=")
    page.get_by_label("From", exact=True).fill(soon)
    expect(page.get_by_text("Nothing matches")).to_be_visible()
    page.get_by_label("From", exact=True).fill("")
    add_filter.select_option("until=")
    page.get_by_label("Until", exact=True).fill(soon)
    expect(page).to_have_url(re.compile("until="))
    expect(rows.nth(1)).to_be_visible()
    page.reload()
    expect(page.get_by_label("Until", exact=True)).to_have_value(soon)


def test_a_name_that_no_node_can_have_is_explained(page: Page) -> None:
    go(page, "")
    find = page.get_by_label("Find a node")
    find.fill("my car")
    find.press("Enter")
    expect(page.get_by_text("Nothing matches")).to_be_visible()
    expect(page.get_by_text(re.compile("^Contains: "))).to_be_visible()


def test_a_link_keeps_the_focus_while_what_is_around_it_changes(
    page: Page, fleet: Production
) -> None:
    fleet.enrol("away-1")
    go(page, "")
    reason = page.get_by_role("link", name=re.compile("offline"))
    reason.focus()
    seen = reason.inner_text()
    fleet.enrol("away-2")
    until(page, lambda: reason.inner_text() != seen, "another number of nodes")
    expect(reason).to_be_focused()


def test_a_click_on_the_map_leads_to_the_node(page: Page, fleet: Production) -> None:
    fleet.enrol("placed")
    connection, events = fleet.connect("placed")
    try:
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
        state = make_state("placed", doing="training", latitude=48.1, longitude=11.5)
        connection.publish(
            (Outgoing(topics.state("placed", "fleet", "cloud"), pack(state), retain=True),)
        )
        go(page, "nodes")
        page.get_by_text("Map", exact=True).click()
        plane = page.get_by_role("img", name="map of the nodes")
        expect(page.get_by_text("km wide")).to_be_visible()
        plane.click()  # Who is alone stands in the middle.
        expect(page.get_by_role("heading", name="placed", level=1)).to_be_visible()
    finally:
        connection.stop()


def test_a_model_is_downloaded_as_it_is_and_with_its_size(page: Page, looker: Looker) -> None:
    go(page, "jobs/fleet/versions")
    with page.expect_download() as download:
        page.get_by_role("button", name=re.compile("^Download: ")).first.click()
    assert download.value.suggested_filename.endswith(".safetensors")
    newest = next(
        each["version"]
        for each in looker.ask("GET", "/jobs/fleet/versions")["items"]
        if each["is_kept"]
    )
    address = f"{looker.url}/api/v1/jobs/fleet/versions/{newest}/model"
    answer = page.request.get(address, headers={"Accept-Encoding": "gzip"})
    assert int(answer.headers["content-length"]) == len(answer.body())
    assert "content-encoding" not in answer.headers


def test_filters_are_cleared_all_at_once(page: Page) -> None:
    go(page, "nodes?contains=car-1&role=vehicle")
    rows = page.get_by_role("table", name="Nodes").get_by_role("row")
    expect(rows.get_by_role("link", name="car-0")).to_have_count(0)
    page.get_by_role("link", name="Clear filters").click()
    expect(rows.get_by_role("link", name="car-0")).to_be_visible()
    expect(page.get_by_role("link", name="Clear filters")).to_have_count(0)


def test_a_long_name_of_a_signal_stays_on_the_page_of_a_phone(
    looker: Looker, fleet: Production
) -> None:
    fleet.enrol("wordy")
    connection, events = fleet.connect("wordy")
    try:
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
        for doing, waits in (("training", ""), (NOT_ELIGIBLE, unmet_rule(SIGNAL, "false"))):
            state = make_state("wordy", doing=doing, waiting_for=waits)
            connection.publish(
                (Outgoing(topics.state("wordy", "fleet", "cloud"), pack(state), retain=True),)
            )
        with looker.page("anna", size=PHONE) as page:
            go(page, "nodes/wordy")
            expect(page.locator("table wbr").first).to_be_attached()
            assert page.evaluate(BEYOND) <= PHONE[0]
    finally:
        connection.stop()


def test_two_jobs_are_compared_best_first(page: Page, fleet: Production) -> None:
    def best(job: str) -> float:
        rows = fleet.history(job).metrics()
        return max((row["metrics"]["score"] for row in rows if row["version"]), default=-inf)

    fleet.enrol("spare")
    fleet.create_job("beginner")
    fleet.stepping_node("spare", job="beginner")
    fleet.steps.until(lambda: best("beginner") > -inf, "a measured version")
    fleet.processes["spare"].terminate()
    fleet.run("job", "stop", "beginner")
    until(page, lambda: fleet.json("job", "status", "beginner")["state"] == "stopped", "its end")
    fleet.steps.until(lambda: best("fleet") > best("beginner"), "a better version")
    go(page, "compare?jobs=beginner")
    page.get_by_label("Add a job").select_option("fleet")
    rows = page.get_by_role("table", name="The best of each job").get_by_role("row")
    of_metric = rows.filter(has_text="score, higher is better")
    expect(of_metric).to_have_count(2)
    expect(of_metric.first.get_by_role("link")).to_have_text("fleet")
    page.get_by_role("link", name="Remove beginner").click()
    expect(of_metric).to_have_count(1)


@pytest.mark.parametrize(("path", "part"), [("nodes", "table"), ("nodes/hostile", "main")])
def test_markup_in_names_is_shown_as_text_and_makes_no_element(
    page: Page, path: str, part: Literal["table", "main"]
) -> None:
    go(page, path)
    shown = page.get_by_role(part)
    expect(shown.get_by_text(MARKUP, exact=True).filter(visible=True).first).to_be_visible()
    expect(shown.get_by_text(f"owner={MARKUP}").first).to_be_visible()
    assert page.evaluate("document.querySelectorAll('main img[src=x]').length") == 0
    assert page.title() != "taken"


def test_the_last_lines_of_a_nodes_log_are_shown_as_text_whatever_they_hold(page: Page) -> None:
    go(page, "nodes/hostile")
    page.get_by_role("button", name="Show the last lines").click()
    lines = page.get_by_role("region", name="Last lines")
    expect(lines).to_have_text(f"first {MARKUP}\nlast {MARKUP}")
    assert page.evaluate("document.querySelectorAll('main img[src=x]').length") == 0
    assert page.title() != "taken"


def test_that_an_owner_does_not_share_the_log_is_said_in_the_card(page: Page) -> None:
    go(page, "nodes/car-0")
    page.get_by_role("button", name="Show the last lines").click()
    expect(page.get_by_text("The owner of car-0 does not share its log")).to_be_visible()
    expect(page.get_by_role("region", name="Last lines")).to_have_count(0)


@pytest.mark.parametrize("path", with_soak([path for _, path in ALL], *WITHOUT_CHANGES))
def test_a_viewer_is_shown_nothing_that_changes_the_fleet(looker: Looker, path: str) -> None:
    with looker.page("viewer") as page:
        go(page, path)
        changing = re.compile(f"^({CHANGING})(:.*)?$")
        expect(page.get_by_role("button", name=changing)).to_have_count(0)
        expect(page.get_by_role("link", name=changing)).to_have_count(0)


def test_a_viewer_who_asks_all_the_same_is_refused(looker: Looker) -> None:
    with looker.page("viewer") as page:
        for path in ("nodes/car-0/revoke", "jobs/fleet/pause", "claims"):
            body = {"role": "vehicle"} if path == "claims" else None
            refused = page.request.post(f"{looker.url}/api/v1/{path}", data=body)
            assert refused.json()["code"] == "right_missing", path
