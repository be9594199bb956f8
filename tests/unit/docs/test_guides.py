"""The commands in the guides exist."""

import re
import shlex

import pytest

from hetertrain import cli
from tests.support.paths import ROOT

GUIDES = sorted((ROOT / "docs/how-to").glob("*.md"))


def sessions(guide):
    """Return the lines of each ``console`` block, with continued lines joined."""
    blocks = re.findall(r"```console\n(.*?)```", guide.read_text("utf-8"), re.DOTALL)
    return [[*map(str.strip, block.replace("\\\n", " ").strip().splitlines())] for block in blocks]


@pytest.mark.parametrize("guide", GUIDES, ids=lambda guide: guide.stem)
def test_each_command_of_a_guide_exists_with_its_flags(guide):
    commands = cli.installed_commands()
    lines = [line for block in sessions(guide) for line in block]
    for line in (each for each in lines if each.startswith("$ hetertrain ")):
        words = shlex.split(re.split(r" [>&|]", line)[0], comments=True)[2:]
        words = ["1" if word == "VERSION" else word for word in words]
        if words != ["--version"]:
            assert cli._parse(cli._join(words, commands), commands).command, line
