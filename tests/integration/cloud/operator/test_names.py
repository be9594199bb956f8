"""Commands and the console act on the name that was typed, or refuse it."""

import argparse
from urllib.parse import unquote

import pytest

from hetertrain_cloud.console.screens import compare, job, nodes
from hetertrain_cloud.operator.commands import COMMANDS
from hetertrain_core.base.errors import ControlError
from tests.support.cloud.console import visit
from tests.support.cloud.control import JOB, PASSWORD, code

QUOTED = ("m#2", "m?x=1", "%6d%", "m%2Fstart", "m ", "m\n", "\x1b[2Jm", "mä", "m\\", "{name}")
UNSENDABLE = ("", ".", "..", "m/", "m/versions/3", "x/../m", "../jobs/m")
IN_THE_BODY = {"job create", "user create", "token create", "stats", "release create"}


@pytest.fixture(autouse=True)
def job_m(bench):
    assert bench.client().post("/api/v1/jobs", json=JOB | {"name": "m"}).is_success


def commands_with_a_name(folder):
    """Yield each command whose first argument goes into a path, and its further arguments."""
    (folder / "password").write_text(PASSWORD)
    further = {
        "job exclude": ["car"],
        "job include": ["car"],
        "node forget": ["--yes"],
        "track": ["--to", "tensorboard", "--once"],
        "user change": ["--password-file", str(folder / "password")],
        "version download": ["3", str(folder / "model")],
    }
    for command in COMMANDS:
        parser = argparse.ArgumentParser()
        if command.add_arguments:
            command.add_arguments(parser)
        wanted = [each.dest for each in parser._get_positional_actions() if each.required]
        is_call = "--json" in parser._option_string_actions
        if is_call and wanted and command.name not in IN_THE_BODY:
            yield command.name, further.get(command.name, ["3"] * (len(wanted) - 1))


@pytest.mark.slow
@pytest.mark.parametrize("name", [*QUOTED, *UNSENDABLE])
def test_each_command_sends_a_name_as_it_was_typed_or_not_at_all(operator, tmp_path, name):
    for command, further in commands_with_a_name(tmp_path):
        operator.requests.clear()
        with pytest.raises(ControlError, match=r"request_invalid|_unknown") as refusal:
            operator.run(command, name, *further)
        assert str(refusal.value).isprintable(), command
        paths = [each.url.raw_path.decode().partition("?")[0] for each in operator.requests]
        sent = [unquote(path.split("/")[4]) for path in paths if path != "/api/v1/me"]
        assert sent == ([name] if name in QUOTED else []), command
    assert "Job m" in operator.run("job status", "m").out


@pytest.mark.parametrize("arguments", [("job status",), ("release list", "--job")])
def test_bytes_that_are_no_text_are_refused_like_any_wrong_name(operator, arguments):
    with pytest.raises(ControlError, match="request_invalid"):
        operator.run(*arguments, "m\udcff")


def test_an_encoded_slash_does_not_lead_to_another_route(bench):
    assert code(bench.client().post("/api/v1/jobs/m%2Fstart")) == "request_invalid"
    assert bench.client().get("/api/v1/jobs/m").json()["wanted"] == "stopped"


@pytest.mark.variations
@pytest.mark.parametrize("name", ["m#2", ".", "..", "x/../m"])
def test_the_console_shows_no_other_job_than_the_one_in_its_address(bench, name):
    assert "This page cannot be shown" in visit(bench, job.SCREEN, name=name)
    text = visit(bench, compare.SCREEN, query={"jobs": name})
    assert f"Without measurements: {name}." in text


@pytest.mark.variations
@pytest.mark.parametrize("name", ["", "..", "x/../north", "north#2"])
def test_a_filter_is_not_saved_under_another_name(bench, name):
    async def save(page):
        await page.click("Save this filter")
        page.fill("Name", name)
        await page.click("Save")
        assert page.field("Name").is_faulty

    visit(bench, nodes.SCREEN, save, query={"contains": "north"})
    assert bench.log_in("admin").get("/api/v1/me/filters").json()["items"] == []
