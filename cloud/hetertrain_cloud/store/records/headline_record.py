"""The headline metric as a job's aggregator has stored it."""

from dataclasses import dataclass
from typing import Annotated, Any

from pydantic import BeforeValidator

from hetertrain_core.evaluation.evaluation import Direction, Headline
from hetertrain_core.evaluation.names import direction_of
from hetertrain_core.storage.records import Note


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


def _with_guess(noted: dict[str, Any]) -> dict[str, Any]:
    """Mark a direction that an earlier release may have guessed."""
    name, direction = noted["name"], noted["direction"]
    # Up to 0.9.0, a note has a warning, which is empty if an unknown name was maximised by guess.
    may_be_guessed = "warning" in noted and (direction == "max" or bool(noted["warning"]))
    return noted | {"may_be_guessed": may_be_guessed and direction != direction_of(name)}


HEADLINE_NOTE = Note[Annotated[NotedHeadline, BeforeValidator(_with_guess)] | None](
    "headline", None
)
