"""The earlier names of commands and flags work, and are shown nowhere."""

from __future__ import annotations

import json
import re

import pytest

from hetertrain import cli
from hetertrain.cli.renamed import OLD_COMMANDS, OLD_FLAGS

ENROL = "enroll --url u --node n --directory d"
LINES = {
    "cell --node a": "shard --node a",
    "cell drain a": "shard drain a",
    "claim create --role edge --cell-host a --cell-host b": (
        "enrolment-token create --role gateway --shard-host a --shard-host b"
    ),
    "edge --job j": "gateway --job j",
    f"edge {ENROL} --claim t": f"gateway {ENROL} --token t",
    f"vehicle {ENROL} --claim-file f": f"vehicle {ENROL} --token-file f",
    "question show q": "query show q",
    "release field r": "release monitor r",
    "release take-back r why": "release rollback r why",
    "site plan m:f": "multi-machine plan m:f",
    "version promote j 1": "version keep j 1",
    "demo --edges 1": "demo --gateways 1",
    "broker check --vehicle-tier t1": "broker check --vehicle-bandwidth-class t1",
}


def printed(line: str, capsys) -> str:
    try:
        cli.main(line.split())
    except SystemExit as end:
        assert end.code == 0  # noqa: PT017
    return "".join(capsys.readouterr())


def test_every_earlier_name_has_a_case() -> None:
    for old in (*OLD_COMMANDS, *OLD_FLAGS):
        assert any(f" {old} " in f" {line} " for line in LINES), old


@pytest.mark.parametrize(("old", "new"), LINES.items())
def test_an_earlier_name_works_like_todays_and_is_not_in_its_help(old, new, monkeypatch, capsys):
    parsed = []

    def keep(namespace, _commands) -> None:
        parsed.append(vars(namespace))
        raise KeyboardInterrupt

    monkeypatch.setattr(cli, "_load_settings", keep)
    assert [cli.main(line.split()) for line in (old, new)] == [cli.INTERRUPTED] * 2
    assert parsed[0] == parsed[1]
    name = parsed[0]["command"]
    text = printed(f"{name} --help", capsys) + printed(f"{name.split()[0]} --help", capsys)
    for word in set(old.split()) - set(new.split()):
        shown = rf"{word}(?![\w-])" if word in OLD_FLAGS else rf"(hetertrain|\n ) {word}\b"
        assert not re.search(shown, text), word


def test_completion_offers_only_todays_names(capsys) -> None:
    script = printed("completion bash", capsys)
    offered = {word for words in re.findall(r"words='?([^';]*)", script) for word in words.split()}
    assert {"gateway", "rollback", "--token"} <= offered
    # `release promote` and the shard's setting `claim_file` keep their names.
    old = {name.split()[-1] for name in (*OLD_COMMANDS, *OLD_FLAGS)}
    assert offered & old == {"promote", "--claim-file"}


def test_the_gateways_help_lists_the_operators_command_too(capsys) -> None:
    listed = re.findall(r"^  (\w+)  ", printed("gateway --help", capsys), re.MULTILINE)
    assert sorted(listed) == ["doctor", "enroll", "list"]


def test_settings_are_shown_by_either_name_under_the_same_key(capsys) -> None:
    old, new = (printed(f"config show {part} --json", capsys) for part in ("edge", "gateway"))
    assert old == new
    assert list(json.loads(new)) == ["edge"]


@pytest.mark.parametrize(
    ("line", "name"), [("claims list", "enrolment-token"), ("release feld r", "monitor")]
)
def test_a_misspelt_earlier_name_suggests_todays(line: str, name: str, capsys) -> None:
    assert f"did you mean {name}?" in printed(line, capsys)
