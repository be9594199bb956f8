"""The interface of a part, which is one duty of an agent beside training.

``assembly.parts`` lists the parts. The agent calls a part at three times:

- when something arrives: ``handle``, ``on_order`` and ``on_signals``;
- after each event, and by ``wakes_at``: ``tick``;
- in each check of the owner's rules, about once a second: ``want_signals``, ``report``, ``check``.

The cloud sees when a frame leaves. Events come at times that depend on the vehicle's data, so work
that sends frames belongs in ``check`` unless it has a timer of its own.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf

from hetertrain._data.live.table import SignalsHeard, SignalTable
from hetertrain_core.link.uplink.received import DownloadCause
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import Assignment
from hetertrain_vehicle.rules.permission import Circumstances, Permission

Frames = tuple[Outgoing, ...]
"""What a part has the agent publish. They are dropped while the link is closed."""
WriteFile = Callable[[Callable[[], None]], None]
"""Has a function called in the thread that writes files."""


@dataclass(slots=True)
class WantedSignals:
    """The signals that the parts need from the source; each part adds its own."""

    names: frozenset[str] = frozenset()
    rates: set[float] = field(default_factory=set)
    """The rates at which they are sampled, in Hz."""


@dataclass(frozen=True, slots=True)
class WantedFile:
    """A file that a part needs from the cloud."""

    name: str
    cause: DownloadCause
    is_package: bool = False
    """A package is fetched only as far as the ``PackageGate`` admits it."""


class Part:
    """A part overrides what it needs. The agent's thread owns it, and no method may block that.

    ``now`` is in seconds of the host's monotonic clock.
    """

    @property
    def wakes_at(self) -> float:
        """When to call ``tick``, if nothing happens before."""
        return inf

    @property
    def processor_seconds(self) -> float:
        """The CPU time of its work so far that counts against the owner's budget."""
        return 0.0

    def attach(self, uplink: Uplink) -> None:
        """Begin to work. The driver, whose ``uplink`` this is, has recovered; no link is up yet."""

    def handle(self, event: object, now: float) -> Frames | None:
        """Take an event of the link, or one that a part's thread has put into the mailbox.

        Return None to pass it on. Frames, even none, keep it from later parts and the driver.
        """
        return None

    def on_order(self, order: Assignment, run_on_disk: WriteFile) -> None:
        """Follow the control plane's newest assignment, which is verified."""

    def on_signals(self, heard: SignalsHeard) -> None:
        """Take new values of signals. This alone runs in the source's thread, at any time."""

    def want_signals(self, wanted: WantedSignals, table: SignalTable, now: float) -> None:
        """Add the signals that it needs to ``wanted``. ``table`` has their newest values."""

    def want_files(self) -> Sequence[WantedFile]:
        """Return the files to fetch and keep, the most urgent first."""
        return ()

    def report(self, known: Circumstances, permission: Permission, now: float) -> Circumstances:
        """Return ``known`` with what it adds to the heartbeat."""
        return known

    def check(self, permission: Permission, now: float) -> Frames:
        """Do what is due and permitted. The trainer and the link already follow ``permission``."""
        return ()

    def tick(self, now: float) -> Frames:
        """Do what cannot wait for the next check."""
        return ()

    def stop(self) -> None:
        """End its threads and processes. The agent then says farewell to the broker."""

    def close(self) -> None:
        """Save what is left. The link is closed, and the store is still open."""
