"""The gateway has a second name, and other words for a command or flag lead to the right one."""

from __future__ import annotations

import json
import re

import pytest

from hetertrain import _cli
from hetertrain._cli import parts
from hetertrain.errors import SettingsError

ENROL = "enroll --url u --node n --directory d"


def printed(line: str, capsys) -> str:
    try:
        _cli.main(line.split())
    except SystemExit as end:
        assert end.code == 0  # noqa: PT017
    return "".join(capsys.readouterr())


@pytest.mark.parametrize(
    "line",
    ["{} --job j", f"{{}} {ENROL} --token t", "{} list", "enrolment-token create --role {}"],
)
def test_the_gateway_is_also_called_edge(line: str, monkeypatch) -> None:
    parsed = []

    def keep(namespace, _commands) -> None:
        parsed.append(vars(namespace))
        raise KeyboardInterrupt

    monkeypatch.setattr(_cli, "_load_settings", keep)
    for name in ("edge", "gateway"):
        assert _cli.main(line.format(name).split()) == _cli.INTERRUPTED
    assert parsed[0] == parsed[1]


def test_the_gateways_help_lists_the_operators_command_too(capsys) -> None:
    listed = re.findall(r"^  (\w+)  ", printed("gateway --help", capsys), re.MULTILINE)
    assert sorted(listed) == ["doctor", "enroll", "list"]


def test_settings_are_shown_by_either_name_under_the_same_key(capsys) -> None:
    old, new = (printed(f"config show {part} --json", capsys) for part in ("edge", "gateway"))
    assert old == new
    assert list(json.loads(new)) == ["edge"]


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("cell --config c", "did you mean shard?"),
        ("cell drain a", "did you mean shard?"),
        ("claim create", "did you mean enrolment-token?"),
        ("question show q", "did you mean query?"),
        ("release field r", "did you mean monitor?"),
        ("release take-back r why", "did you mean rollback?"),
        ("site plan m:f", "did you mean multi-machine?"),
        ("version promote j 1", "did you mean keep?"),
        ("enrolment-token create --cell-host=a", "did you mean --shard-host?"),
        ("demo --edges 1", "did you mean --gateways?"),
        ("broker check --vehicle-tier t1", "did you mean --vehicle-bandwidth-class?"),
        (f"gateway {ENROL} --claim t", "--token --token-file is required"),
        (f"vehicle {ENROL} --claim-file f", "--token --token-file is required"),
    ],
)
def test_another_word_is_refused_with_the_right_one(line: str, said: str, capsys) -> None:
    try:
        code = _cli.main(line.split())
    except SystemExit as end:
        code = end.code
    assert code == 2
    assert said in capsys.readouterr().err


def test_bench_is_a_command_in_a_checkout_and_names_the_remedy_in_a_wheel(monkeypatch, capsys):
    assert "bench" in parts.installed_commands()
    in_wheel = [point for point in parts._entry_points() if parts.BENCHMARKS not in point.value]
    monkeypatch.setattr(parts, "_entry_points", lambda: in_wheel)

    assert _cli.main(["bench", "codec", "--quick"]) == SettingsError.exit_code
    assert "only in a checkout of Heter-Train: run script/setup" in capsys.readouterr().err
