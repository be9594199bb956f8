"""The headline metric as a job's aggregator has stored it."""

import json
from dataclasses import dataclass

from hetertrain_core.evaluation.evaluation import Direction, Headline
from hetertrain_core.evaluation.names import direction_of


@dataclass(frozen=True, slots=True)
class NotedHeadline:
    """The metric, and the direction by which the best version on disk was chosen."""

    name: str
    direction: Direction | None
    """None: it is unknown, so the aggregator chooses nothing."""
    may_be_guessed: bool = False
    """The direction counts only if the job or its task declares it."""

    @property
    def headline(self) -> Headline | None:
        """The headline, if the note alone is evidence of its direction."""
        if self.direction is None or self.may_be_guessed:
            return None
        return Headline(self.name, self.direction)

    def agrees_with(self, headline: Headline) -> bool:
        """Tell whether the best version on disk was chosen by this headline."""
        return (self.name, self.direction) == (headline.name, headline.direction)

    def to_note(self) -> str:
        """Return the text to store."""
        return json.dumps({"name": self.name, "direction": self.direction})


def read_headline(note: str | None) -> NotedHeadline | None:
    """Read a job's note; None: it has none."""
    if not note:
        return None
    found = json.loads(note)
    name, direction = found["name"], found["direction"]
    # Up to 0.9.0, a note has a warning, which is empty if an unknown name was maximised by guess.
    may_be_guessed = "warning" in found and (direction == "max" or bool(found["warning"]))
    return NotedHeadline(name, direction, may_be_guessed and direction != direction_of(name))
