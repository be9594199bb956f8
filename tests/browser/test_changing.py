"""What an operator does to nodes and jobs by the console, and sees come true."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import Locator, Page, expect

from tests.browser.looking import Looker, go
from tests.support.processes.production import Production

pytestmark = [pytest.mark.broker, pytest.mark.slow]


def state_of(page: Page, state: str) -> Locator:
    """Find a state beside the page's heading."""
    return page.get_by_role("heading", level=1).locator("..").get_by_text(state, exact=True)


def test_labels_are_changed_and_bad_ones_complained_of_at_the_field(page: Page) -> None:
    go(page, "nodes/car-1")
    page.get_by_role("button", name="Labels").click()
    dialog = page.get_by_role("dialog", name="Labels")
    field = dialog.get_by_label("One per line, KEY=VALUE")
    field.fill("no equals sign")
    dialog.get_by_role("button", name="Save").click()
    expect(dialog.get_by_role("alert")).to_be_visible()
    field.fill("region=north")
    dialog.get_by_role("button", name="Save").click()
    expect(dialog).to_be_hidden()
    expect(page.get_by_role("main").get_by_text("region=north").first).to_be_visible()


def test_labels_that_a_colleague_changed_meanwhile_are_shown_before_they_are_lost(
    looker: Looker,
) -> None:
    with looker.page("operator") as page:
        go(page, "nodes/car-0")
        page.get_by_role("button", name="Labels").click()
        dialog = page.get_by_role("dialog", name="Labels of car-0")
        dialog.get_by_label("One per line").fill("region=mine")
        looker.ask("PATCH", "/nodes/car-0", {"labels": {"region": "theirs"}})
        expect(page.get_by_role("main").get_by_text("region=theirs").first).to_be_attached()
        dialog.get_by_role("button", name="Save").click()
        expect(dialog.get_by_role("alert")).to_contain_text("region=theirs")
        expect(dialog.get_by_label("One per line")).to_have_value("region=mine")
        dialog.get_by_role("button", name="Save").click()
        expect(dialog).to_have_count(0)
        expect(page.get_by_role("main").get_by_text("region=mine").first).to_be_visible()


def test_a_mistyped_confirmation_is_said_and_nothing_is_done(page: Page, fleet: Production) -> None:
    fleet.enrol("missed")
    go(page, "nodes/missed")
    page.get_by_role("button", name="More: missed").click()
    page.get_by_role("button", name="Revoke").click()
    dialog = page.get_by_role("dialog", name="Revoke missed?")
    word = dialog.get_by_label("Type missed to confirm")
    word.fill("mised")
    word.press("Enter")
    expect(dialog.get_by_role("alert")).to_contain_text("This is not missed")
    expect(word).to_be_focused()
    word.fill("missed")
    word.press("Enter")
    # The activity gets the same word, with a refresh of its own.
    expect(page.get_by_role("table").get_by_text("revoked", exact=True)).to_be_visible()
    expect(state_of(page, "revoked")).to_be_visible()


def test_quick_ticks_all_count_and_stay_from_filter_to_action(page: Page) -> None:
    go(page, "nodes?contains=car-")
    bar = page.get_by_text(re.compile("^[0-9]+ of [0-9]+ nodes selected$"))
    page.evaluate("""() => {
      const box = (name) => document.querySelector(`input[aria-label="${name}"]`);
      box("car-0").click();
      box("car-1").click();
    }""")
    expect(bar).to_have_text(re.compile("^2 of "))
    expect(page.get_by_role("checkbox", name="car-0")).to_be_checked()
    page.get_by_role("button", name="Set a label").click()
    dialog = page.get_by_role("dialog", name="Set a label on 2 nodes")
    dialog.get_by_label("Label").fill("ticked")
    dialog.get_by_label("Value").fill("yes")
    dialog.get_by_label("Value").press("Enter")
    expect(page.get_by_role("table").get_by_text("ticked=yes")).to_have_count(2)
    expect(bar).to_be_hidden()
    expect(page.get_by_role("checkbox", name="car-0")).not_to_be_checked()


def test_a_filter_is_kept_under_its_name_and_used_again_and_again(page: Page) -> None:
    go(page, "nodes?contains=car-1")
    page.get_by_role("button", name="Save this filter").click()
    dialog = page.get_by_role("dialog", name="Save this filter")
    name = dialog.get_by_label("Name")
    for wrong in ("", "north?x"):
        name.fill(wrong)
        expect(dialog.get_by_role("alert")).to_have_count(0)
        dialog.get_by_role("button", name="Save").click()
        expect(dialog.get_by_role("alert")).to_contain_text("beginning with a letter or digit")
    name.fill("only one")
    name.press("Enter")
    expect(dialog).to_have_count(0)
    field, rows = page.get_by_label("Name contains"), page.get_by_role("table").get_by_role("row")
    for _ in range(2):
        field.fill("")
        expect(rows.get_by_role("link", name="car-0")).to_be_visible()
        page.get_by_role("link", name="only one").click()
        expect(field).to_have_value("car-1")
        expect(rows.get_by_role("link", name="car-0")).to_have_count(0)
    page.get_by_role("button", name="Delete only one").click()
    expect(page.get_by_role("button", name="Delete only one")).to_have_count(0)


def test_an_admin_who_is_none_any_more_sees_what_is_left(looker: Looker) -> None:
    name = "demoted"
    looker.add_admin(name)
    with looker.page(name) as page:
        go(page, "users")
        page.get_by_role("button", name=f"Change role: {name}").click()
        dialog = page.get_by_role("dialog", name=f"Role of {name}")
        dialog.get_by_label("Role").select_option("viewer")
        dialog.get_by_label("Your password").fill(looker.password)
        dialog.get_by_role("button", name="Change role").click()
        expect(page.get_by_role("heading", name="Your account")).to_be_visible()
        expect(page.get_by_text(f"Rights of {name}")).to_be_visible()


def test_escape_closes_a_dialog_and_gives_the_focus_back(page: Page) -> None:
    go(page, "nodes/car-1")
    opener = page.get_by_role("button", name="Labels")
    opener.press("Enter")
    dialog = page.get_by_role("dialog", name="Labels")
    expect(dialog).to_be_visible()
    page.keyboard.press("Escape")
    expect(dialog).to_be_hidden()
    expect(opener).to_be_focused()


def test_a_revoked_node_is_dropped(page: Page, fleet: Production) -> None:
    fleet.enrol("stolen")
    connection, _ = fleet.connect("stolen")
    try:
        go(page, "nodes/stolen")
        page.get_by_role("button", name="More: stolen").click()
        page.get_by_role("button", name="Revoke").click()
        dialog = page.get_by_role("dialog", name="Revoke stolen?")
        dialog.get_by_label("Type stolen to confirm").fill("stolen")
        dialog.get_by_role("button", name="Revoke").click()
        expect(state_of(page, "revoked")).to_be_visible()
        expect(page.get_by_role("button", name="Revoke")).to_have_count(0)
    finally:
        connection.stop()


def test_a_job_is_paused_and_goes_on(page: Page, fleet: Production) -> None:
    go(page, "jobs/fleet")
    heading = page.get_by_role("main")
    page.get_by_role("button", name="Pause").click()
    expect(heading.get_by_text("paused", exact=True).first).to_be_visible()
    expect(heading.get_by_text("idle (job not running)").first).to_be_visible()
    paused_at = fleet.version()
    page.get_by_role("button", name="Start").click()
    expect(heading.get_by_text("running", exact=True).first).to_be_visible()
    fleet.steps.until(lambda: fleet.version() > paused_at, "a version after the pause")


def test_a_job_goes_on_from_an_older_version(page: Page) -> None:
    go(page, "jobs/fleet/versions")
    page.get_by_role("button", name=re.compile("^More: ")).first.click()
    page.get_by_role("button", name=re.compile("^Roll back: ")).click()
    dialog = page.get_by_role("dialog", name=re.compile("^Roll fleet back"))
    word = dialog.get_by_label(re.compile("^Type "))
    expect(word).to_be_visible()
    found = re.search(r"Type (\d+) to confirm", dialog.inner_text())
    assert found is not None
    word.fill(found[1])
    dialog.get_by_role("button", name="Roll back").click()
    rolled_back = f"rolled back to {int(found[1]):,}"
    expect(page.get_by_role("table").get_by_text(rolled_back).first).to_be_visible()


def test_a_job_is_made_by_a_form_that_says_what_is_wrong_where(page: Page) -> None:
    go(page, "new-job")
    page.locator("summary", has_text="Evaluation").click()
    options = page.get_by_label("Headline direction").get_by_role("option")
    expect(options).to_have_text(["not set", "min", "max"])
    page.get_by_role("textbox", name="Name of the job").fill("second")
    task = page.get_by_role("textbox", name="Task", exact=True)
    task.fill("no task")
    page.get_by_role("button", name="Create", exact=True).click()
    expect(page.get_by_role("main").get_by_role("alert").first).to_be_visible()
    task.fill("hetertrain_lab.driving:DrivingTask")
    page.get_by_role("button", name="Create", exact=True).click()
    expect(page.get_by_role("heading", name="second", level=1)).to_be_visible()
    expect(page.get_by_role("main").get_by_text("not started", exact=True).first).to_be_visible()


def test_all_that_is_wrong_with_a_job_is_said_at_once_and_the_first_of_it_shown(page: Page) -> None:
    go(page, "new-job")
    name = page.get_by_role("textbox", name="Name of the job")
    expect(name).to_have_attribute("placeholder", "for example driving")
    expect(page.get_by_role("main").get_by_role("textbox")).to_have_count(6)
    page.get_by_role("textbox", name="Train when").fill("no rule")
    fold = page.locator("summary", has_text="Advanced")
    fold.click()
    page.get_by_role("textbox", name="Seed").fill("none")
    fold.click()
    page.get_by_role("button", name="Create", exact=True).click()
    # An error opens its section again.
    expect(page.get_by_role("main").get_by_role("alert")).to_have_count(3)
    expect(name).to_be_focused()
    name.fill("third")
    page.get_by_role("button", name="Create", exact=True).click()
    expect(page.get_by_role("textbox", name="Train when")).to_be_focused()
    expect(page.get_by_role("textbox", name="Train when")).to_be_in_viewport()


def test_a_password_that_is_too_short_is_said_to_be_at_its_field(page: Page) -> None:
    go(page, "users")
    page.get_by_role("button", name="New user").click()
    dialog = page.get_by_role("dialog", name="New user")
    dialog.get_by_label("Name").fill("berta")
    password = dialog.get_by_label("Password of the new user")
    password.fill("short")
    dialog.get_by_label("Your password").fill("any")
    dialog.get_by_role("button", name="Create the user").click()
    expect(dialog.get_by_role("alert")).to_have_text("At least 12 characters.")
    expect(password).to_be_focused()


def test_the_way_from_the_gateways_leads_to_a_claim_for_one(page: Page) -> None:
    go(page, "gateways")
    page.get_by_role("link", name="Add a gateway").first.click()
    dialog = page.get_by_role("dialog", name="Add a node")
    expect(dialog.get_by_label("For", exact=True)).to_have_value("edge")
    expect(page).to_have_url(re.compile("/claims$"))  # So a reload does not open it again.


def test_a_label_that_is_set_on_ticked_nodes_loses_the_spaces_around_it(
    page: Page, fleet: Production
) -> None:
    fleet.enrol("pasted")
    go(page, "nodes?contains=pasted")
    page.get_by_role("checkbox", name="pasted").check()
    page.get_by_role("button", name="Set a label").click()
    dialog = page.get_by_role("dialog", name="Set a label on 1 node")
    dialog.get_by_label("Label", exact=True).fill("yard ")
    dialog.get_by_label("Value").fill(" north ")
    dialog.get_by_role("button", name="Set the label").click()
    expect(page.get_by_text("Done for 1 node")).to_be_visible()
    assert fleet.json("node", "show", "pasted")["labels"] == {"yard": "north"}


def test_changes_of_a_user_say_what_they_do_and_what_they_did(page: Page, looker: Looker) -> None:
    looker.add_admin("leaver")
    go(page, "users")
    page.get_by_role("button", name="More: leaver").click()
    page.get_by_role("button", name="Deactivate: leaver").click()
    dialog = page.get_by_role("dialog", name="Deactivate leaver?")
    expect(dialog).to_contain_text("Enrolment tokens that they have created stay usable")
    dialog.get_by_label("Your password").fill("a guess of somebody")
    dialog.get_by_role("button", name="Deactivate").click()
    expect(dialog.get_by_role("alert")).to_contain_text("That is not your own password")
    dialog.get_by_label("Your password").fill(looker.password)
    dialog.get_by_role("button", name="Deactivate").click()
    expect(dialog).to_have_count(0)
    for change in ({"is_active": True}, {"role": "viewer"}):
        looker.ask("PATCH", "/users/leaver", change | {"own_password": looker.password})

    go(page, "audit?object=leaver")
    for text in ("user deactivated", "user reactivated", "role changed from admin to viewer"):
        expect(page.get_by_role("cell", name=text)).to_be_visible()


def test_a_vehicle_is_excluded_and_included_on_its_jobs_page(page: Page) -> None:
    go(page, "jobs/fleet")
    undo = page.get_by_role("link", name="to undo its work")
    for action, count in (("Exclude", 1), ("Include", 0)):
        page.get_by_label("Vehicle", exact=True).fill("car-1")
        page.get_by_role("button", name=action).click()
        expect(undo).to_have_count(count)
