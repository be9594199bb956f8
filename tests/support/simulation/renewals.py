"""A depot and its buses beside ``Years``, for their certificates in virtual time.

The renewers, the relay, the check-ins and the cloud are the real ones. The depot's broker is a
function that admits a bus as TLS would, by the files that the check-ins have written.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography import x509

from hetertrain_core.base.logging import silent_logger
from hetertrain_core.identity.enrolment import Renewer, write_enrolment
from hetertrain_core.identity.issued import VerifiedEnrolment
from hetertrain_core.identity.security import read_certificate
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.cell_status import HeldAssignments
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import Assignment
from hetertrain_core.transport import mqtt
from hetertrain_edge.relay.cell_renewals import Renewals
from hetertrain_edge.shard import check_ins
from hetertrain_edge.shard.settings import ShardSettings
from hetertrain_vehicle.link.link_renewal import LinkRenewal
from tests.support.builders import make_state
from tests.support.simulation.years import Years

URL, DEPOT = "https://testserver", "depot"


def enrolled(years: Years, name: str, **claim: object) -> Path:
    """Enrol a node, and return its folder."""
    folder = years.directory / name
    write_enrolment(
        folder, URL, VerifiedEnrolment(**years.bench.enrol(years.admin, name, **claim)), None
    )
    shutil.copy(years.directory / "keys" / f"{name}.key", folder / "node.key")
    return folder


class Bus:
    """A vehicle that never reaches the API."""

    def __init__(self, years: Years, name: str) -> None:
        self.years, self.name, self.folder = years, name, enrolled(years, name)
        self.state = make_state(name, cell=DEPOT)

    @property
    def certificate(self) -> x509.Certificate:
        return read_certificate(self.folder / "node.crt")

    def arrive(self) -> tuple[Outgoing, ...]:
        """Start the agent and connect it, and return what it publishes."""
        self.renewer = Renewer(
            url=URL,
            key_file=self.folder / "node.key",
            certificate_file=self.folder / "node.crt",
            authority_file=self.folder / "authority.crt",
            is_early=True,
        )
        self.link = LinkRenewal(self.renewer, silent_logger())
        self._look()
        self.link.handle(mqtt.Connected(), 0.0)
        return self.link.request(self.state, 0.0)

    def receive(self, frame: bytes) -> None:
        assert self.link.handle(mqtt.Received(topics.inbox(self.name), frame), 0.0) == ()
        self._look()

    def _look(self) -> None:
        self.years.failure = OSError("no route")
        self.renewer.look(self.years.clock.at, 0.0)
        self.years.failure = None


class Depot:
    """Its disk writes only at ``sync``, so ``start`` is a power cut for whatever came since."""

    def __init__(self, years: Years, patch: pytest.MonkeyPatch) -> None:
        self.years = years
        enrolled(years, DEPOT, role="edge", cell_hosts=[DEPOT])
        given = {"node": DEPOT, "advertised_host": DEPOT, "control_url": URL}
        self.settings = ShardSettings(**given, depot=True, state_directory=years.directory)
        self.folder = self.settings.directory / "renewals"
        self.orders: dict[str, Assignment] = {}
        self._numbers: dict[str, int] = {}
        self._from_cloud: list[Outgoing] = []
        patch.setattr(years.service._connection, "publish", self._from_cloud.extend)
        clock = SimpleNamespace(time=lambda: self.now, monotonic=lambda: self.now)
        patch.setattr(check_ins, "time", clock)
        self.start()

    @property
    def now(self) -> float:
        return self.years.clock.at.timestamp()

    def start(self) -> None:
        self.north: list[Outgoing] = []
        self.south: list[Outgoing] = []
        self.unwritten: list[Callable[[], object]] = []
        links = (SimpleNamespace(publish=each.extend) for each in (self.north, self.south))
        self.relay = Renewals(
            self.folder.parent,
            DEPOT,
            *links,
            lambda do, _now: self.unwritten.append(do),
            silent_logger(),
        )
        self.relay.recover(self.now)

    def sync(self, num_writes: int | None = None) -> None:
        for write in self.unwritten[:num_writes]:
            write()
        del self.unwritten[:num_writes]

    def admits(self, bus: Bus) -> bool:
        """Tell whether the bus, the broker and the depot's gateway accept each other."""
        broker, authority = self.settings.broker_directory, bus.folder / "authority.crt"
        revoked = x509.load_pem_x509_crl((broker / "revocations.pem").read_bytes())
        own = (broker / "broker.crt", self.settings.certificate_of(DEPOT))
        return revoked.next_update_utc > self.years.clock.at and all(
            self.years.is_valid(each, read_certificate(authority))
            and not revoked.get_revoked_certificate_by_serial_number(each.serial_number)
            for each in (bus.certificate, *map(read_certificate, own))
        )

    def visit(self, bus: Bus) -> bool:
        """Let a bus come and go while the uplink is down; return whether it was admitted."""
        if not self.admits(bus):
            return False
        self._numbers.setdefault(bus.name, 0)
        self.south.clear()
        for each in bus.arrive():
            assert self.relay.handle_south(mqtt.Received(each.topic, each.frame), self.now)
        for each in self.south:
            assert each.topic == topics.inbox(bus.name)
            bus.receive(each.frame)
        return True

    def connect(self) -> None:
        """Bring the uplink up for a moment, while no bus is there."""
        asking = check_ins.CheckIns(self.settings, lambda _: None, silent_logger())
        asking._attempt()
        assert not asking.problem
        self.relay.handle_north(mqtt.Connected(), self.now)
        self.relay.tick(self.now)
        held = HeldAssignments(cell=DEPOT, numbers=self._numbers)
        self.north.append(Outgoing(topics.members(topics.NO_JOB, DEPOT), pack(held)))
        for frame in self.exchange(self.north):
            if isinstance(order := unpack(frame), Assignment):
                self.orders[order.node], self._numbers[order.node] = order, order.number
            self.relay.handle_north(mqtt.Received(topics.inbox(DEPOT), frame), self.now)
        self.north.clear()
        self.relay.handle_north(mqtt.Disconnected("cut"), self.now)

    def exchange(self, outgoing: list[Outgoing]) -> list[bytes]:
        """Give frames to the control plane, and return those that it sends to the depot."""
        listener = self.years.service._listener
        self._from_cloud.clear()
        for each in outgoing:
            listener._take(each.topic, each.frame)
        self.years.pass_days(0)
        self._from_cloud += listener.renewals.answer()
        return [each.frame for each in self._from_cloud if each.topic == topics.inbox(DEPOT)]
