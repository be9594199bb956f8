"""Asks for admission at a broker that refuses the vehicle's job. Pure: the agent brings events and
the time.

In a large fleet, a broker lists only some members of a job with labels. Any vehicle may send a
heartbeat without a job, so a refused one does that. The control plane hears it, and has that broker
list the vehicle if it has the job's labels. The vehicle repeats its real heartbeat to find out.
"""

from dataclasses import replace
from math import inf

from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.transport import mqtt

PATIENCE_SECONDS = 120.0
"""A vehicle stays this long for its admission, which takes a report, a check-in and a reload."""
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX, PAUSE_SHARE = 5.0, 600.0, 0.25
"""The pause between two attempts is this share of the time since the first refusal."""
TOKEN = -1
"""No chunk has it."""


class Applicant:
    """One vehicle's request at its present broker."""

    def __init__(self) -> None:
        self._refused_at = self._try_at = inf
        self.is_admitted = False
        """The broker has just admitted the vehicle. It has withheld its retained messages, and
        sends them only to a new connection."""

    def is_patient(self, now: float) -> bool:
        """Tell whether the vehicle should stay, although nobody serves it here."""
        return self._refused_at <= now < self._refused_at + PATIENCE_SECONDS

    def take(self, event: mqtt.Event, state: NodeState, now: float) -> tuple[Outgoing, ...]:
        """Take what happened on the link, and return what to publish."""
        match event:
            case mqtt.Delivered(token) if token == TOKEN:
                self.is_admitted = True
            case mqtt.Denied(token=token, is_fault=False) if token == TOKEN:
                return (self._request(state, now),)
            case mqtt.Denied(what, is_fault=False) if what == f"publish on {_topic(state)}":
                if self._refused_at == inf and state.job != topics.NO_JOB:
                    self._refused_at, self._try_at = now, now + PAUSE_SECONDS_MIN
        return ()

    def tick(self, state: NodeState, now: float) -> tuple[Outgoing, ...]:
        """Return a heartbeat whose fate shows whether the vehicle is admitted, if one is due."""
        if now < self._try_at:
            return ()
        self._try_at = now + self._pause_seconds(now)
        return (Outgoing(_topic(state), pack(state), token=TOKEN),)

    def _pause_seconds(self, now: float) -> float:
        seconds = PAUSE_SHARE * (now - self._refused_at)
        return min(max(PAUSE_SECONDS_MIN, seconds), PAUSE_SECONDS_MAX)

    def _request(self, state: NodeState, now: float) -> Outgoing:
        jobless = replace(
            state,
            job=topics.NO_JOB,
            cell=state.cell.removesuffix(f"_{state.job}"),  # A shard, by its gateway's name.
            follows=False,
            waiting_for=f"the broker, which has not admitted it to the job {state.job}",
            reasons={},
            heartbeat_seconds=self._pause_seconds(now),
        )
        return Outgoing(_topic(jobless), pack(jobless))


def _topic(state: NodeState) -> str:
    return topics.state(state.node, state.job, state.cell)
