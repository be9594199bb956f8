"""The guides' commands exist, and those that need no server print what the guides show."""

import re
import shlex
from itertools import takewhile

import pytest

from hetertrain import _cli
from tests.support.paths import ROOT
from tests.support.processes.page import Page

GUIDES = sorted((ROOT / "docs/how-to").glob("*.md"))
PLACEHOLDERS = {"VERSION": "1", "$VERSION": "1", "$RULE": "none"}


def sessions(guide):
    """Return the lines of each ``console`` block, with continued lines joined."""
    blocks = re.findall(r"```console\n(.*?)```", guide.read_text("utf-8"), re.DOTALL)
    return [[*map(str.strip, block.replace("\\\n", " ").strip().splitlines())] for block in blocks]


@pytest.mark.parametrize("guide", GUIDES, ids=lambda guide: guide.stem)
def test_each_command_of_a_guide_exists_with_its_flags(guide):
    commands = _cli.installed_commands()
    lines = [line for block in sessions(guide) for line in block]
    for line in (each for each in lines if each.startswith("$ hetertrain ")):
        words = takewhile(lambda word: word[:1] not in (">", "&", "|"), shlex.split(line, True)[2:])
        words = [PLACEHOLDERS.get(word, word) for word in words]
        if words != ["--version"]:
            assert _cli._parse(words, commands).command, line


@pytest.mark.parametrize(
    ("guide", "starts"),
    [
        ("data", ("hetertrain new", "hetertrain data show")),
        ("kubernetes", ("hetertrain authority create",)),
        ("moving", ("hetertrain broker files",)),
        ("users", ("hetertrain publisher create",)),
    ],
)
def test_a_command_prints_what_its_guide_shows(guide, starts, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    commands = [each for each in Page(f"how-to/{guide}.md").commands if each.startswith(starts)]
    assert len(commands) == len(starts)
    assert commands[-1].shown
    for command in commands:
        assert _cli.main(shlex.split(command)[1:]) == 0
        assert command.missing("".join(capsys.readouterr())) == []
