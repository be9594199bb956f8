"""A stored release with the caveat that a file is not verified has it wherever it is shown."""

import json
import re

import pytest

from hetertrain_cloud.console.screens import overview, releases
from hetertrain_cloud.control.db.tables import Release
from hetertrain_cloud.control.upkeep import release_files
from tests.support.cloud.console import cells_of, visit
from tests.support.cloud.control import JOB, enrol
from tests.support.cloud.jobs.comparisons import Rounds
from tests.support.cloud.releases import create, run, weights_only

__all__ = ["run", "weights_only"]
FOUND = "model.onnx is not verified: it is quantised, and its output differs by 63 %"
CAVEAT = f"{FOUND}; the metrics are those of the model before its export, and not of this file"
ONES = [1.0] * 4


@pytest.fixture(autouse=True)
def found(weights_only, monkeypatch):
    """Store each release as 0.9.0 did with this caveat; without a text, its files are verified."""
    del weights_only
    texts, plain = [CAVEAT], release_files.export_task

    def export(*arguments, on_runtime, **_):
        on_runtime("" if texts else "onnxruntime 1.20.1")
        return plain(*arguments)

    def restated(origin, told):
        del told
        return origin.changed(caveat=texts[0], export_caveat=texts[0]) if texts else origin

    monkeypatch.setattr(release_files, "export_task", export)
    monkeypatch.setattr(release_files, "_restated", restated)
    return texts


@pytest.fixture(autouse=True)
def rounds(bench):
    """A running job whose best version is 7."""
    client = bench.client()
    assert client.post("/api/v1/jobs", json=JOB).is_success
    assert client.post("/api/v1/jobs/fleet/start").is_success
    enrol(bench, client, [f"car-{number}" for number in range(4)])
    made = Rounds(bench)
    made.play(7, {7: ONES})
    return made


def hide_caveat(bench, name):
    """Remove the caveat from everything but the manifest."""
    with bench.plane.database.begin() as transaction:
        release = transaction.get_one(Release, name)
        release.origin = release.origin.changed(caveat="", export_caveat="")


@pytest.mark.slow
def test_a_verified_release_has_no_word_of_it(bench, run, found, tmp_path):
    found.clear()
    commands = "create fleet", "show fleet-1", "list", f"card fleet-1 --directory {tmp_path}"
    said = "".join(ran.out + ran.err for ran in (run(f"release {each}") for each in commands))
    said += visit(bench, releases.ONE, name="fleet-1") + (tmp_path / "fleet-1.md").read_text()
    assert "| Verified with | onnxruntime 1.20.1 |" in said
    assert not any(each in said for each in ("not verified", "Caveat", "before the export"))


@pytest.mark.slow
def test_signing_and_promoting_print_the_caveat_of_the_signed_bytes(bench, run, rounds):
    create(bench.client())
    release_files.export_next(bench.plane)
    hide_caveat(bench, "fleet-1")
    said = run("release sign fleet-1").err
    assert said.index(CAVEAT) < said.index("signing fleet-1")
    rounds.set_state("fleet-1", "complete")
    run("release create fleet --shadow")
    hide_caveat(bench, "fleet-2")
    assert f"warning: {CAVEAT}\nsigning fleet-2 for use" in run("release promote fleet-2").err


def test_creating_prints_the_caveat_of_the_signed_bytes(bench, run, monkeypatch):
    def export(_seconds):
        release_files.export_next(bench.plane)
        hide_caveat(bench, "fleet-1")

    monkeypatch.setattr("time.sleep", export)
    assert f"warning: {CAVEAT}\nsigning fleet-1" in run("release create fleet").err


@pytest.mark.slow
def test_each_command_that_shows_the_release_has_it(run, tmp_path):
    run("release create fleet")
    lines = run("release show fleet-1").out.splitlines()
    assert lines[lines.index(f"  Caveat       {CAVEAT}") - 1].startswith("  Metrics ")
    assert f"fleet-1: {CAVEAT}." in run("release list").out
    assert json.loads(run("release list --json").out)[0]["export_caveat"] == CAVEAT
    assert json.loads(run("release show fleet-1 --json").out)["origin"]["caveat"] == CAVEAT
    assert f"warning: {CAVEAT}" in run(f"release card fleet-1 --directory {tmp_path}").err
    facts, metrics = (tmp_path / "fleet-1.md").read_text().split("### Metrics")
    assert (f"| Caveat | {CAVEAT} |" in facts, "Verified with" in facts) == (True, False)
    assert f"**Caveat:** {CAVEAT}" in metrics


@pytest.mark.slow
def test_the_console_has_it_beside_the_state_and_the_metrics(bench, run):
    run("release create fleet")
    assert visit(bench, releases.ONE, name="fleet-1").count(CAVEAT) == 2

    async def read_list(page):
        assert cells_of(page, "Releases")[0]["State"]["note"] == "a file is not verified"

    async def read_overview(page):
        assert "before the export" in cells_of(page, "Models in use")[0]["Held-out"]["note"]

    visit(bench, releases.SCREEN, read_list)
    visit(bench, overview.SCREEN, read_overview)


@pytest.mark.slow
def test_if_better_says_that_its_rival_was_judged_before_its_export(run, rounds, found):
    assert run("release create fleet --if-better 3%").code == 0
    rounds.set_state("fleet-1", "complete")
    found.clear()
    rounds.play(9, {9: ONES, 7: ONES})
    rival = re.compile(r"\([^()]*fleet-1[^()]*export[^()]*\)")
    assert rival.search(run("release create fleet --if-better 3%").out)
    rounds.play(12, {12: [0.5] * 4, 7: ONES})
    assert rival.search(run("release create fleet --if-better 3%").out)
