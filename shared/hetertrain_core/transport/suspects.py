"""Finds the topic for which a broker keeps closing the connection, and suspends it.

Some brokers answer a publish or subscription that they refuse by closing the connection, often
without a reason. One such end looks like any other break, so blame is assigned by repetition. The
caller gives the time, in monotonic seconds.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from math import inf

from hetertrain_core.base.retry import RetryDelay

ISOLATED_AFTER = 2
"""After so many closings in a row with a topic in flight, no other topic is in flight with it."""
SUSPENDED_AFTER = 5
"""After so many, it is suspended. Fewer would discard frames on a link that is merely bad."""
SUSPENDED_SECONDS_MIN = 5.0
SUSPENDED_SECONDS_MAX = 900.0
"""Each further try costs a connection; a right that is granted later is noticed within this."""
SUSPECTS_MAX = 1024
"""Beyond it, the topic that was suspected longest ago is forgotten."""


@dataclass(slots=True)
class _Suspect:
    suspension: RetryDelay
    num_closings: int = 0
    until: float = -inf


class SuspectTopics:
    """The topics that were in use when connections ended, and have not been accepted since."""

    def __init__(self) -> None:
        """Begin without any."""
        self._topics: dict[str, _Suspect] = {}

    def __contains__(self, topic: str) -> bool:
        """Tell whether a topic is suspected."""
        return topic in self._topics

    def closed(self, in_flight: Collection[str], now: float) -> None:
        """Note that the broker closed the connection with these distinct topics unacknowledged."""
        for topic in in_flight:
            suspect = self._note(topic)
            if len(in_flight) == 1 and suspect.num_closings >= SUSPENDED_AFTER:
                suspect.until = now + suspect.suspension.failed()

    def refused(self, refused: Iterable[str], now: float) -> None:
        """Note that the broker named these topics as refused, and then closed the connection."""
        for topic in refused:
            suspect = self._note(topic)
            suspect.until = now + suspect.suspension.failed()

    def answered(self, topic: str) -> None:
        """Clear a topic: using it did not end the connection."""
        self._topics.pop(topic, None)

    def suspended_until(self, topic: str) -> float:
        """Return when a topic may be tried again."""
        suspect = self._topics.get(topic)
        return -inf if suspect is None else suspect.until

    def must_wait(self, topic: str, in_flight: Iterable[str]) -> bool:
        """Tell whether a frame must wait for those in flight, so that a closing has one cause."""
        if not self._topics:
            return False
        together = {topic, *in_flight}
        suspects = (self._topics[each] for each in together if each in self._topics)
        return len(together) > 1 and any(s.num_closings >= ISOLATED_AFTER for s in suspects)

    def _note(self, topic: str) -> _Suspect:
        new = _Suspect(RetryDelay(SUSPENDED_SECONDS_MIN, seconds_max=SUSPENDED_SECONDS_MAX))
        suspect = self._topics[topic] = self._topics.pop(topic, new)
        suspect.num_closings += 1
        if len(self._topics) > SUSPECTS_MAX:
            del self._topics[next(iter(self._topics))]
        return suspect
