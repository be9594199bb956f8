"""Help, alerts and errors use the manual's words. Single sign-on keeps OpenID's "claim"."""

from __future__ import annotations

import re

import pytest

from hetertrain._cli import installed_commands
from hetertrain._cli.overview import top_help
from hetertrain._cli.parser import build_parser, command_parsers
from hetertrain_cloud.control.alerts.catalogue import CATALOGUE
from tests.support.paths import ROOT

RETIRED = re.compile(
    r"\b(take-backs?|take[ns]? (\w+ ){0,2}back|rehears\w+|claims?|not heard|verdicts?|decayed"
    r"|in the field|questions?|standby|tiers?|upkeep|edges?)\b",
    re.IGNORECASE,
)
IDENTIFIERS = re.compile(r"`[^`]*`|--[\w-]+( [A-Z_]+\b)?|claims:\w+|\b[A-Z_]{2,}\b")


def helps() -> str:
    commands = installed_commands()
    parsers = command_parsers(build_parser(commands)).values()
    texts = {a.help for p in parsers for a in p._actions if a.dest != "sso_groups_claim"}
    return "\n".join([top_help(commands), *(p.description for p in parsers), *filter(None, texts)])


def alerts() -> str:
    return "\n".join(f"{entry.condition} {entry.advice}" for entry in CATALOGUE.values())


def errors() -> str:
    lines = (ROOT / "docs/reference/errors.md").read_text(encoding="utf-8").splitlines()
    return "\n".join(line for line in lines if not line.startswith("| `sso_"))


@pytest.mark.parametrize("text", [helps, alerts, errors])
def test_no_retired_word_is_shown(text) -> None:
    lines = text().splitlines()
    assert [line for line in lines if RETIRED.search(IDENTIFIERS.sub("", line))] == []
