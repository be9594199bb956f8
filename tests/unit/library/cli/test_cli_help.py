"""Help as people ask for it, and flags that do what it says."""

from __future__ import annotations

import argparse
import fnmatch
import importlib.util
import json
import re
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from hetertrain import _cli
from hetertrain._cli.parser import build_parser, command_parsers
from hetertrain_cloud.control.access.users import ROLES
from hetertrain_cloud.operator import calls
from hetertrain_core.base.config import is_secret
from hetertrain_core.base.errors import SettingsError, install_advice
from tests.support.cloud.clients import stub_client

COMMANDS = _cli.installed_commands()
GROUPS = sorted({name.split()[0] for name in COMMANDS if " " in name})
SERVICES = {"cloud", "aggregator", "vehicle", "gateway", "shard", "broker", "key-holder"}


@pytest.fixture
def run(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")

    def run(line: str, code: int = 0):
        try:
            assert _cli.main(line.split()) == code
        except SystemExit as end:
            assert end.code == code  # noqa: PT017
        return capsys.readouterr()

    return run


@pytest.mark.parametrize("line", ["", "--help", "-h"])
def test_the_top_level_help_is_one_screen_with_every_command(run, line: str) -> None:
    lines = run(line).out.splitlines()
    assert len(lines) <= 30
    assert max(map(len, lines)) <= 80
    named = [
        word for line in lines if line[:2] == "  " for word in line[2:].split("  ")[0].split(", ")
    ]
    assert sorted(named) == sorted(
        {name.split()[0] for name in (*COMMANDS, "config", "completion")}
    )
    assert "Other:" not in lines


@pytest.mark.parametrize("group", GROUPS)
@pytest.mark.slow
def test_a_group_lists_its_commands(run, group: str) -> None:
    text = run(f"{group} --help").out
    for name, command in COMMANDS.items():
        if name.startswith(f"{group} "):
            assert re.search(
                rf"^  {name.split()[1]} +{re.escape(command.help)}$", text, re.MULTILINE
            )
    if group not in COMMANDS:
        assert run(group).out == text


def test_every_command_has_help_for_every_argument() -> None:
    parsers = command_parsers(build_parser(COMMANDS))
    for name in COMMANDS:
        parser = parsers[name]
        assert parser.format_help().startswith(f"usage: hetertrain {name}")
        assert [action.dest for action in parser._actions if not action.help] == [], name


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("jbo list", "unknown command jbo: did you mean job?"),
        ("job lst", "unknown command job lst: did you mean list?"),
        ("job --json", "The commands of job are list, show, status"),
        ("vehicle enrol --node a", "did you mean enroll?"),
    ],
)
def test_a_misspelt_command_names_the_nearest(run, line: str, said: str) -> None:
    assert said in run(line, SettingsError.exit_code).err


def test_a_group_that_is_partly_installed_lists_what_is_there(run, monkeypatch) -> None:
    found = importlib.util.find_spec
    monkeypatch.setattr(importlib.util, "find_spec", lambda m: None if m == "torch" else found(m))
    assert "extras cloud, lab." in run("--help").out
    assert re.findall(r"^  (\w+)", run("broker --help").out, re.MULTILINE) == [
        "renew",
        "definitions",
        "check",
    ]
    assert "needs the extra lab" in run("broker --port 0", 2).err
    assert "needs the extra cloud" in run("broker files", 2).err
    assert "needs the extra cloud" in run("authority", 2).err
    assert "did you mean renew?" in run("broker renw", 2).err


def test_a_shared_line_describes_only_the_commands_that_are_installed(run, monkeypatch) -> None:
    found = importlib.util.find_spec
    monkeypatch.setattr(importlib.util, "find_spec", lambda m: None if m == "torch" else found(m))
    rows = dict(re.findall(r"^  (\S.*?)  +(.+)$", run("--help").out, re.MULTILINE))
    assert rows["broker"] == "set up or check an MQTT broker"
    assert rows["data"] == "show the signals of logs"
    assert not re.search("benchmark|run the cloud|simulate", " ".join(rows.values()))


def test_the_depot_is_among_the_parts_to_set_up(run) -> None:
    assert "depot" in run("--help").out.partition("Set up and run:")[2].partition("\n\n")[0]
    assert "did you mean shard?" in run("depot", 2).err


@pytest.mark.parametrize(
    "name", [n for n, c in COMMANDS.items() if c.settings is not None and n not in SERVICES]
)
def test_only_a_part_itself_lists_all_its_settings_but_its_commands_accept_them(name) -> None:
    command = COMMANDS[name]
    fields = {n: info for n, info in command.settings().model_fields.items() if not is_secret(info)}
    assert [each for each in command.shown_settings if not fnmatch.filter(fields, each)] == []
    parser = command_parsers(build_parser(COMMANDS, name))[name]
    accepted = {action.dest: action.help != argparse.SUPPRESS for action in parser._actions}
    assert 0 < sum(accepted[field] for field in fields) < min(len(fields), 15)


def test_the_help_of_erase_fits_a_screen_and_omits_flags_that_still_work(run, tmp_path) -> None:
    text = run("vehicle erase --help").out
    assert len(text.splitlines()) <= 30
    assert "--node" in text
    assert "--share-log" not in text
    assert (
        "Erased 0" in run(f"vehicle erase --node car --state-directory {tmp_path} --share-log").out
    )


def test_choices_are_listed(run) -> None:
    text = run("aggregator --help").out
    assert "--policy {sap,fedavg,fedbuff,fedasync,ssgd,asgd,ssp}" in text
    assert "--headline-direction {min,max}" in text
    assert "--forward {exact," in run("edge --help").out
    rights = re.findall(r"\w+:(?:read|write|rollback)", run("token create --help").out)
    assert set(rights) == ROLES["admin"]


def test_limit_acts_where_it_is_shown_and_is_refused_elsewhere(run, monkeypatch) -> None:
    def get(_path, cursor=None, limit=0, **_):
        begin = cursor or 0
        end = min(begin + limit, 3)
        user = {"role": "viewer", "is_active": True, "created_at": "2026-01-31T08:00:00Z"}
        user["locked_until"] = None
        items = [user | {"name": f"user-{number}"} for number in range(begin, end)]
        return {"items": items, "next_cursor": end if end < 3 else None}

    monkeypatch.setattr(
        calls, "connect", lambda _: nullcontext(stub_client(SimpleNamespace(get=get)))
    )
    assert "--limit" in run("user list --help").out
    assert len(json.loads(run("user list --limit 2 --json").out)) == 2
    assert "more than 2" in run("user list --limit 2").err
    assert run("user list --limit 3").err == ""
    assert "none yet" not in run("user list --limit 0").out
    assert "0 or more" in run("user list --limit -1", 2).err
    assert "--limit" not in run("node show --help").out
    assert "unrecognized arguments: --limit" in run("node show car --limit 2", 2).err


@pytest.mark.parametrize(
    ("origin", "advice"),
    [
        (None, "-c constraints.txt '.[lab]' in the Heter-Train checkout"),
        (
            {"url": "file:///my%20src", "dir_info": {}},
            "'.[lab]' in the Heter-Train checkout (/my src)",
        ),
        ({"url": "file:///h.whl", "archive_info": {}}, "'hetertrain[lab] @ file:///h.whl'"),
        (
            {"url": "file:///h", "vcs_info": {"vcs": "git", "commit_id": "abc"}},
            "'hetertrain[lab] @ git+file://localhost/h@abc'",
        ),
        (
            {"url": "https://example.org/h.git", "vcs_info": {"vcs": "git", "commit_id": "abc"}},
            "'hetertrain[lab] @ git+https://example.org/h.git@abc'",
        ),
    ],
)
def test_an_extra_is_installed_from_where_this_copy_came(origin, advice, monkeypatch) -> None:
    installed = SimpleNamespace(read_text=lambda _: origin and json.dumps(origin))
    monkeypatch.setattr("importlib.metadata.distribution", lambda _: installed)
    assert install_advice("lab").endswith(advice)
