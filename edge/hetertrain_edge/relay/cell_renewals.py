"""Carries the renewals of certificates between a cell's own broker and the control plane.

A vehicle and the uplink may never be there at the same time, so both directions are stored::

    visit: request --> disk     connection: request --> cloud     next visit: request again
                                            answer  --> disk                  answer --> vehicle

The vehicle repeats its request until it has a new certificate, and the cloud repeats its answer for
each request. A file that a power cut has lost therefore costs only a further visit or connection.

The gateway verifies neither message, and needs no trust. It also forwards a request for which it
has an answer, so that a wrong answer cannot shut a vehicle out.
"""

from dataclasses import dataclass
from functools import partial
from math import inf
from pathlib import Path

from hetertrain_core.base.errors import FrameError, StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.base.retry import retry_seconds
from hetertrain_core.link.upstream import Channel
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.renewal import RenewalAnswer, RenewalRequest
from hetertrain_core.protocol.frames import carries, pack, unpack_as
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.storage.files import write_whole
from hetertrain_core.storage.model_cache import WriteFile
from hetertrain_core.transport import mqtt
from hetertrain_edge.driver import GatewayDriver
from hetertrain_edge.relay.interface import Relay

VEHICLES_MAX = 4096
"""Beyond this, the vehicle that has not asked for longest is forgotten. Each takes about 2 kB."""
TAKE_SECONDS = 600.0
"""A vehicle's request is taken at most this often, which spares the disk and the uplink."""
SENT_AT_ONCE, PAUSE_SECONDS = 32, 2.0
"""The control plane answers at about this rate."""
RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 30.0, 6 * 3600.0


@dataclass(slots=True)
class _Renewal:
    """What the gateway holds for one vehicle, as frames. An empty frame stands for none."""

    request: bytes = b""
    """The request that the cloud has yet to answer."""
    answer: bytes = b""
    taken_at: float = -inf
    sends_at: float = -inf
    num_sent: int = 0


class Renewals(Relay):
    """Of the gateways that share a broker, only one has this relay."""

    subscriptions = (topics.log(topics.ANY),)

    def __init__(
        self,
        directory: Path,
        gateway: str,
        north: Channel,
        south: Channel,
        write_file: WriteFile,
        log: Logger,
    ) -> None:
        folder = directory / "renewals"
        self._requests, self._answers = folder / "requests", folder / "answers"
        self._topic, self._north, self._south = topics.log(gateway), north, south
        self._write_file, self._log = write_file, log
        self._renewals: dict[str, _Renewal] = {}
        """By vehicle, beginning with the one that has not asked for longest."""
        self._is_connected = False
        self._rests_until = -inf

    @classmethod
    def of(cls, driver: GatewayDriver) -> Renewals:
        """Return the relay for a driver's links and disk."""
        stores, node = driver.stores, driver.uplink.state.node
        north, south = driver.north.link, driver.cell.link
        return cls(stores.directory, node, north, south, stores.write_file, driver.log)

    def recover(self, now: float) -> None:
        """Read the stored requests and answers."""
        for node, frame in self._read(self._answers, RenewalAnswer):
            self._touch(node, now).answer = frame
        for node, frame in self._read(self._requests, RenewalRequest):
            self._touch(node, now).request = frame

    def handle_south(self, event: mqtt.Event, now: float) -> bool:
        """Take a vehicle's request, and reply with the stored answer."""
        if not (isinstance(event, mqtt.Received) and carries(event.frame, RenewalRequest)):
            return False
        request = self._unpack(RenewalRequest, event.frame)
        # The broker lets a vehicle publish only on its own topic, so each has one place here.
        if request is None or event.topic != topics.log(request.node):
            return True
        renewal = self._touch(request.node, now)
        if renewal.answer:
            self._south.publish((Outgoing(topics.inbox(request.node), renewal.answer),))
        if now >= renewal.taken_at + TAKE_SECONDS:
            if not renewal.request:
                renewal.num_sent, renewal.sends_at = 0, now
                self._wake(now)
            # Packed again, it has lost any unknown fields, and so has a bounded size.
            renewal.request, renewal.taken_at = pack(request), now
            self._save(self._requests / request.node, renewal.request, now)
        return True

    def handle_north(self, event: mqtt.Event, now: float) -> bool:
        """Take the cloud's answer. Each new connection gets all unanswered requests."""
        match event:
            case mqtt.Connected():
                self._is_connected = True
                self._wake(now)
                for renewal in self._renewals.values():
                    renewal.sends_at = now
            case mqtt.Disconnected():
                self._is_connected, self.wakes_at = False, inf
            case mqtt.Received(_, frame) if carries(frame, RenewalAnswer):
                if (answer := self._unpack(RenewalAnswer, frame)) and not event.is_retained:
                    self._take_answer(answer, now)
                return True
        return False

    def tick(self, now: float) -> None:
        """Forward the requests that are due."""
        if now < self.wakes_at:
            return
        waiting = [each for each in self._renewals.values() if each.request]
        due = sorted((each for each in waiting if each.sends_at <= now), key=lambda r: r.sends_at)
        for renewal in due[:SENT_AT_ONCE]:
            renewal.num_sent += 1
            pause = retry_seconds(renewal.num_sent, RETRY_SECONDS_MIN, RETRY_SECONDS_MAX)
            renewal.sends_at, self._rests_until = now + pause, now + PAUSE_SECONDS
            self._north.publish((Outgoing(self._topic, renewal.request),))
        self._wake(min((each.sends_at for each in waiting), default=inf))

    def _wake(self, at: float) -> None:
        self.wakes_at = max(at, self._rests_until) if self._is_connected else inf

    def _take_answer(self, answer: RenewalAnswer, now: float) -> None:
        renewal = self._renewals.get(answer.node)
        if renewal is None or not renewal.request:
            return
        renewal.request, renewal.answer = b"", pack(answer) if answer.certificate else b""
        # The answer is written first, so that a power cut cannot lose both files.
        self._save(self._answers / answer.node, renewal.answer, now)
        self._save(self._requests / answer.node, b"", now)
        if renewal.answer:  # The vehicle may still be here.
            self._south.publish((Outgoing(topics.inbox(answer.node), renewal.answer),))
            self._log.info("renewal_relayed", vehicle=answer.node)
        else:
            self._log.warning("renewal_refused", vehicle=answer.node, code=answer.refusal)

    def _touch(self, node: str, now: float) -> _Renewal:
        """Return a vehicle's entry, which becomes the last to be forgotten."""
        renewal = self._renewals[node] = self._renewals.pop(node, _Renewal())
        if len(self._renewals) > VEHICLES_MAX:
            del self._renewals[oldest := next(iter(self._renewals))]
            for folder in (self._requests, self._answers):
                self._save(folder / oldest, b"", now)
        return renewal

    def _unpack[M: (RenewalRequest, RenewalAnswer)](self, kind: type[M], frame: bytes) -> M | None:
        try:
            return unpack_as(kind, frame)
        except FrameError as error:
            self._log.warning("frame_refused", reason=error.reason, detail=str(error))
            return None

    def _read[M: (RenewalRequest, RenewalAnswer)](
        self, folder: Path, kind: type[M]
    ) -> list[tuple[str, bytes]]:
        """Return the vehicles and frames in a folder, the oldest first."""
        found = []
        for path in folder.glob("[!.]*"):
            try:
                unpack_as(kind, frame := path.read_bytes())
                found.append((path.stat().st_mtime, path.name, frame))
            except (OSError, FrameError) as error:  # The vehicle's next request replaces it.
                self._log.warning("renewal_not_read", file=str(path), error=str(error))
        return [(node, frame) for _, node, frame in sorted(found)]

    def _save(self, path: Path, frame: bytes, now: float) -> None:
        self._write_file(partial(self._write, path, frame), now)

    def _write(self, path: Path, frame: bytes) -> None:
        """Write or delete a file. On a full disk, the frame still serves until the next start."""
        try:
            if frame:
                write_whole(path, (frame,), path.with_name(".renewal.tmp"))
            else:
                path.unlink(missing_ok=True)
        except (OSError, StoreError) as error:
            self._log.warning("renewal_not_saved", error=str(error))
