"""Brings the vehicle's signals from their source to the owner's rules and to the parts.

Signals wait in no queue: their source's thread keeps the newest values, and wakes the agent's if
they change a decision.
"""

from collections.abc import Sequence

from hetertrain._data.live.sources import SignalSource, source_of
from hetertrain._data.live.table import POSITION, SignalsHeard, poll_seconds
from hetertrain_vehicle.assembly.context import AgentContext
from hetertrain_vehicle.part import Part, WantedSignals


class SignalFeed(Part):
    """Owns the source of signals, if the settings name one."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._parts: Sequence[Part] = ()
        self._source: SignalSource | None = None
        self.has_news = False
        """Whether signals have changed a decision since the last check."""
        self._is_late = False
        """Whether the source was late at the last check."""

    def open(self, parts: Sequence[Part]) -> None:
        """Open the source, whose thread calls these parts from now on.

        Raises:
            SettingsError: the settings name no source that exists.
        """
        self._parts = parts
        self._source = source_of(self._context.settings, self.hear)

    def hear(self, heard: SignalsHeard) -> None:
        """Take signals in their source's thread, which never waits for the agent's."""
        has_news = self._context.permissions.hear(heard, self._context.host.monotonic())
        for part in self._parts:
            part.on_signals(heard)
        if has_news:
            self.has_news = True
            self._context.mailbox.wake()

    def subscribe(self, now: float) -> None:
        """Ask the source for the signals that the rules and the parts need now."""
        context, wanted = self._context, WantedSignals()
        for part in self._parts:
            part.want_signals(wanted, context.table, now)
        if self._source is not None:
            position = POSITION if context.settings.share_position else frozenset()
            names = context.permissions.names | position | wanted.names
            self._source.want(names, poll_seconds(wanted.rates), wanted.rates)

    def judge_lateness(self) -> bool:
        """Tell whether the source is late, and log when it becomes so."""
        seconds = 0.0 if self._source is None else self._source.late_seconds
        if seconds and not self._is_late:
            advice = "rules on signals are unmet meanwhile: give the agent more processor time"
            self._context.log.warning("signals_late", seconds=round(seconds, 1), advice=advice)
        self._is_late = bool(seconds)
        return self._is_late

    def stop(self) -> None:
        """End the source."""
        if self._source is not None:
            self._source.stop()
