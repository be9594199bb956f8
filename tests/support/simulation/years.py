"""A fleet's certificates in virtual time."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Any

import httpx2
import pytest
from cryptography import x509

from hetertrain_cloud.control import alerts
from hetertrain_cloud.control.access.pki.authority import Authority, write_own
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.server import service
from hetertrain_core.identity.security import is_issued_by, read_certificate
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.link_events import Outgoing
from tests.support.cloud.control import JOB, Bench, Clock

UNRELATED = {"nodes_unseen", "disk_low"}


class Years:
    """A cloud with one job, and a clock."""

    def __init__(self, directory: Path, patch: pytest.MonkeyPatch) -> None:
        self.directory, self.clock = directory, Clock()
        patch.setattr(service, "now", self.clock.now)
        self.settings = CloudSettings(state_directory=directory / "cloud", broker="embedded")
        self.credentials = self.settings.directory / "credentials"
        write_own(
            Authority(self.settings.authority, self.clock.at), self.credentials, self.clock.at
        )
        self.service = service.ControlService(self.settings)
        self.plane = self.service.plane
        self.plane.database.migrate()
        self.plane.live.broker_error = ""
        self.bench = Bench(self.plane, self.clock, directory)
        self.admin = self.bench.client()
        self.admin.post("/api/v1/jobs", json=JOB)
        self.retained: dict[str, Any] = {}
        self.failure: Exception | None = None
        self.num_requests = 0
        patch.setattr(self.service._connection, "publish", self._retain)
        patch.setattr(httpx2, "Client", self._client)
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.pass_days(0)

    def _retain(self, frames: tuple[Outgoing, ...]) -> None:
        self.retained |= {each.topic: unpack(each.frame) for each in frames}

    def _client(self, *, verify: ssl.SSLContext, **_: object) -> httpx2.Client:
        def connect(_request: object) -> None:
            self.num_requests += 1
            if self.failure is not None:
                raise httpx2.ConnectError(str(self.failure)) from self.failure
            trusted = x509.load_der_x509_certificate(verify.get_ca_certs(binary_form=True)[0])
            assert self.is_valid(read_certificate(self.credentials / "api.crt"), trusted)
            assert self.plane.served["the API"] > self.clock.at

        client = self.bench.client(None)
        client.event_hooks = {"request": [connect]}
        return client

    def is_valid(self, certificate: x509.Certificate, trusted: x509.Certificate) -> bool:
        return is_issued_by(certificate, trusted) and all(
            each.not_valid_before_utc <= self.clock.at < each.not_valid_after_utc
            for each in (certificate, trusted)
        )

    def pass_days(self, days: int) -> None:
        self.clock.move(days=days)
        self.service._upkeep.renew(self._context)
        self.service._upkeep._forget_missed()
        self.service._upkeep.orders.announce()
        self.service._upkeep.orders.assign()
        self.plane.forget_expired()

    def alerts(self) -> dict[str, str]:
        return {a.code: a.text for a in alerts.alerts(self.plane) if a.code not in UNRELATED}
