"""The console says where a rollout stands, and labels releases and jobs by what they are now."""

import re

import pytest

from hetertrain_cloud.console.screens import job_form, node, nodes, overview, releases
from hetertrain_cloud.control.db.tables import Job, Node, Release
from hetertrain_cloud.control.releases.releases import rollout_of
from hetertrain_core.releases.canary.production_error import Window
from hetertrain_core.releases.standing import ReasonCode
from tests.support.cloud.console import cells_of, text_of, visit
from tests.support.cloud.control import JOB, control_plane, enrol
from tests.support.cloud.rollouts import Cloud

PASSED = {"is_good": True, "reports": 50, "metrics": {"error": 0.1}}


@pytest.fixture
def cloud(tmp_path):
    with control_plane(tmp_path) as bench:
        yield Cloud(bench, 3)


def first_stage(cloud, number=1):
    rollout = rollout_of(cloud.bench.plane.database.find(Release, f"slope-{number}"))
    return [car for car in range(3) if rollout.reaches(f"car-{car}")]


def rollout(cloud, number=1):
    """Return the text of a release's rollout card, the colours of its bar, and its stages."""
    found = []

    async def look(page):
        (card,) = page.having("rollout")
        bars = [each for each in card.descendants() if "shares" in each.classes]
        colours = [part.classes[0].removeprefix("dot-") for bar in bars for part in bar]
        states = [text_of(next(iter(stage))) for stage in page.having("stage")]
        found.extend((text_of(card), colours, states))

    cloud.rollouts.advance()
    visit(cloud.bench, releases.ONE, look, name=f"slope-{number}")
    return found


def rows(cloud, screen, caption):
    found = []

    async def look(page):
        found.extend(cells_of(page, caption))

    cloud.rollouts.advance()
    visit(cloud.bench, screen, look)
    return found


def test_a_running_canary_does_not_look_finished(cloud):
    cloud.release(share=0.3)
    cloud.say(1, *first_stage(cloud), reports=34)
    text, colours, stages = rollout(cloud)
    assert "1 of 3 target vehicles runs it (33 %)" in text
    assert "30% of the target vehiclesoffered to 1 vehicle0 passed, 0 failed" in text
    assert "Waiting for0/1 required passes" in text
    assert (colours, stages) == (
        ["busy", "empty"],
        ["Stage 1 of 2under way", "Stage 2 of 2to come"],
    )
    (row,) = rows(cloud, overview.SCREEN, "Models in use")
    assert row["Release"]["note"] == "model slope, stage 1 of 2"
    assert row["In production"]["note"] == "reports from 1 of 1 vehicle"
    assert "no reports" not in row["In production"]["text"]


def test_vehicles_that_have_not_answered_are_neither_running_nor_good(cloud):
    cloud.release(share=0.3)
    cloud.say(1, *first_stage(cloud), **PASSED)
    text, colours, stages = rollout(cloud)
    assert re.search(r"1 in use\D+2 offered", text)
    assert "depot" in text
    assert colours == ["good", "quiet"]
    assert [stage.endswith("passed") for stage in stages] == [True, False]


def test_the_target_is_the_active_vehicles_that_have_the_labels_now(cloud):
    cloud.release(labels={"region": "north"})
    cloud.say(1, 0, 1, 2, **PASSED)
    cloud.rollouts.advance()
    enrol(cloud.bench, cloud.client, ["new"], labels={"region": "north"})
    assert cloud.client.post("/api/v1/nodes/car-1/decommission").is_success
    with cloud.bench.plane.change("test") as change:
        change.find(Node, "car-2").labels = {"region": "south"}
    text, _, stages = rollout(cloud)
    assert "1 of 2 target vehicles runs it (50 %)1 in use, passed1 offered, no answer" in text
    assert "Waiting for" not in text
    assert stages == ["Stage 1 of 1passed"]


@pytest.mark.slow
def test_undisclosed_and_unchecked_vehicles_are_never_green(cloud):
    cloud.release("", share=0.5)
    cloud.say(1, *first_stage(cloud), state="undisclosed")
    text, colours, stages = rollout(cloud)
    assert "0 of 3 target vehicles are known to run it (0 %); 2 undisclosed" in text
    assert (colours, stages[0]) == (["quiet", "empty"], "Stage 1 of 2stalled")
    assert (
        rows(cloud, overview.SCREEN, "Models in use")[0]["In production"]["text"] == "undisclosed"
    )
    cloud.say(1, 0, 1, 2, is_good=True)
    _, colours, stages = rollout(cloud)
    assert (colours, stages[0]) == (["warning"], "Stage 1 of 2ended unchecked")


def test_unfit_and_failed_vehicles_are_named_with_their_remedies(tmp_path):
    with control_plane(tmp_path) as bench:
        cloud = Cloud(bench, 6)
        cloud.release(interface={"classes": ["calm", "<hasty>"]}, share=1)
        cloud.say(1, 0, 1, 2, 3, **PASSED)
        cloud.say(1, 4, state="waiting", why="it adds the class <hasty>", codes=ReasonCode.UNFIT)
        cloud.say(1, 5, state="taken_back", is_good=False)
        cloud.rollouts.advance()
        text = visit(bench, releases.ONE, name="slope-1")
    for part in (
        "complete, 1 unfit",
        "application cannot run it",
        "release retry slope-1",
        "calm, <hasty>",
    ):
        assert part in text


@pytest.mark.parametrize("is_promoted", [False, True])
def test_a_shadow_comes_before_the_stages(cloud, is_promoted):
    cloud.release(shadow=True)
    cloud.say(1, 0, 1, state="shadow")
    text, _, stages = rollout(cloud)
    assert "2 of 3 target vehicles run it as a shadow" in text
    assert "hetertrain release promote slope-1" in text
    assert stages == ["Shadowunder way", "Stage 1 of 1to come"]
    (cloud.promote if is_promoted else cloud.roll_back)(1)
    text, _, stages = rollout(cloud)
    assert "0 of 3 target vehicles run it (0 %)" in text
    promoted = ["Shadowpromoted", "Stage 1 of 1under way"]
    assert stages == (promoted if is_promoted else ["Shadowrolled back", "Stage 1 of 1not reached"])


@pytest.mark.slow
def test_the_button_to_roll_back_is_visible_to_those_who_may_and_asks_first(cloud):
    async def act(page):
        (button,) = (each for each in page.having("button") if text_of(each) == "Roll back")
        assert "row" in button.parent_slot.parent.classes, "it is in no menu"
        await page.click("Roll back")
        assert cloud.show(1)["state"] == "rolling_out"
        page.fill("Reason", "late brakes")
        await page.click("Roll back")

    cloud.release(share=0.3)
    cloud.say(1, *first_stage(cloud))
    assert "Roll back" not in visit(cloud.bench, releases.ONE, role="viewer", name="slope-1")
    visit(cloud.bench, releases.ONE, act, name="slope-1")
    text, colours, stages = rollout(cloud)
    assert "1 of 3 target vehicles still runs it" in text
    assert colours == ["bad", "empty"]
    assert stages == ["Stage 1 of 2rolled back", "Stage 2 of 2not reached"]


def test_a_stage_that_ended_twice_is_listed_once(cloud):
    for number in (1, 2):
        cloud.release()
        cloud.say(number, 0, 1, 2, **PASSED)
        cloud.rollouts.advance()
    cloud.say(2, 0, 1, 2, state="taken_back", is_good=False)
    assert len(cloud.show(2)["stages"]) == 2
    assert rollout(cloud, 2)[2] == ["Stage 1 of 1rolled back"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("recent", "figure"),
    [(Window(1, 0.13, 0.001, 0.2).to_bytes(), "error 0.1300"), (None, "no longer monitored")],
)
def test_a_replaced_release_is_offered_to_nobody_and_keeps_its_last_figure(cloud, recent, figure):
    cloud.release()
    for more in ({}, {"recent": recent} if recent else {}):
        cloud.say(1, 0, 1, 2, **PASSED, **more)
        cloud.rollouts.advance()
        cloud.bench.clock.move(hours=1)
    cloud.release()
    cloud.say(2, 0, 1, **PASSED)
    cloud.rollouts.advance()
    cloud.bench.clock.move(hours=1)
    _, old = rows(cloud, releases.SCREEN, "Releases")
    assert (old["State"]["text"], old["Offered to"]) == ("replaced", None)
    assert old["In production"]["text"] == figure
    assert "1 of 3 target vehicles still runs it" in rollout(cloud)[0]
    assert rows(cloud, overview.SCREEN, "Models in use")[1]["Release"]["note"].endswith("replaced")


def test_the_list_of_nodes_has_the_release_that_each_vehicle_runs(cloud):
    cloud.release()
    for car, state in enumerate(("in_use", "downloading", "undisclosed")):
        cloud.say(1, car, state=state)
    found = [row["Release"]["text"] for row in rows(cloud, nodes.SCREEN, "Nodes")]
    assert found == ["slope-1", "none reported", "undisclosed"]
    body = {"label": "nodes", "scopes": ["nodes:read"]}
    secret = cloud.bench.log_in("viewer").post("/api/v1/tokens", json=body).json()["secret"]
    page = cloud.client.get("/api/v1/nodes", headers={"Authorization": f"Bearer {secret}"}).json()
    assert {each["releases"] for each in page["items"]} == {None}


@pytest.mark.slow
def test_a_vehicle_without_a_heartbeat_shows_the_release_that_it_last_reported(cloud):
    cloud.release()
    cloud.say(1, 0)
    cloud.rollouts.advance()
    cloud.bench.plane.save_seen()
    with control_plane(cloud.bench.directory) as restarted:
        assert "slope-1" in visit(restarted, node.SCREEN, name="car-0")


@pytest.mark.parametrize(
    ("state", "text"),
    [
        ("completed", "This job has completed.Changes take effect when you start it."),
        ("failed", "This job has failed."),
    ],
)
def test_the_form_of_a_job_that_has_ended_does_not_call_it_running(cloud, state, text):
    body = JOB | {"specification": {"task": "module:Task"}}
    assert cloud.client.post("/api/v1/jobs", json=body).is_success
    with cloud.bench.plane.change("test") as change:
        job = change.find(Job, "fleet")
        job.wanted, job.state = "running", state
    assert text in visit(cloud.bench, job_form.EDIT, name="fleet")
