"""The parts of a resource's description: its state, and its facts."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

from hetertrain_cloud.text.labels import label

Tone = Literal["good", "busy", "warning", "bad", "quiet", "away"]
"""How good a state is. ``quiet`` is at rest, and ``away`` is out of reach without a fault."""
Line = tuple[str, str]
"""A fact's heading and text. An empty heading continues the previous fact, and a line without text
is not shown."""


@dataclass(frozen=True, slots=True)
class State:
    """How a resource stands. The console colours the text by its tone."""

    text: str
    tone: Tone = "quiet"
    note: str = ""
    """The reason or the details."""


def listed(heading: str, texts: Iterable[str]) -> list[Line]:
    """Return a fact that has several lines."""
    return [("" if place else heading, text) for place, text in enumerate(texts)]


def by_heading(lines: Iterable[Line]) -> dict[str, str]:
    """Join the lines of each fact."""
    found: dict[str, list[str]] = {}
    last = ""
    for heading, text in lines:
        found.setdefault(last := heading or last, []).append(text)
    return {heading: "; ".join(filter(None, texts)) for heading, texts in found.items()}


def counts(by_state: Mapping[str, int]) -> str:
    """Write how many nodes are in each state."""
    return ", ".join(f"{num:,} {label(state)}" for state, num in by_state.items())


def pairs(values: Mapping[str, object]) -> str:
    """Write labels or parameters as ``KEY=VALUE``."""
    return ", ".join(f"{name}={value}" for name, value in values.items())
