"""Keeps the cloud's own certificates current, and with them what the control plane has signed."""

import ssl
from dataclasses import replace
from pathlib import Path

from cryptography import x509
from sqlalchemy import update

from hetertrain_cloud.control.access.pki.authority import BACKDATING, write_own, write_server
from hetertrain_cloud.control.access.pki.fleet_certificate import serve
from hetertrain_cloud.control.broker.access import AGGREGATOR, CONTROL
from hetertrain_cloud.control.db.tables import Job, number_after
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.identity.certificate_watch import CertificateWatch
from hetertrain_core.identity.security import read_certificate
from hetertrain_core.transport.endpoint import Endpoint

API = "the API"


class OwnCertificates:
    """Those of API, control plane and aggregators; the upkeep thread owns it."""

    def __init__(self, settings: CloudSettings, plane: ControlPlane) -> None:
        self._settings, self._plane = settings, plane
        self._directory = settings.directory / "credentials"
        self._api_file = certificate_files(settings)[API]
        self._signing: x509.Certificate | None = None

    def renew(self, context: ssl.SSLContext | None) -> None:
        """Renew what is due, and let the API's ``context`` serve what is on the disk, whoever put
        it there. A failure becomes the plane's ``renewal_error``.
        """
        plane, error = self._plane, ""
        try:
            write_own(plane.authority, self._directory, plane.now())
            hosts = self._settings.host_names
            write_server(plane.authority, self._directory, "api", hosts, plane.now())
            if context is not None:
                expires_at = read_certificate(self._api_file).not_valid_after_utc
                serve(context, self._api_file, self._directory / "api.crt", hosts)
                plane.served = {API: expires_at}
        except HetertrainError as failure:
            error = str(failure)
            get_logger(part="control").error("certificate_not_renewed", error=error)
        plane.renewal_error = error

    def outdate_orders(self) -> bool:
        """Return whether all orders must be signed again, because our certificate is new: brokers
        retain them for longer than the old one lasts. Jobs' orders get greater numbers, since a
        gateway passes no others on.

        Raises:
            CredentialError: the certificate cannot be read.
        """
        certificate = read_certificate(self._directory / f"{CONTROL}.crt")
        if certificate == self._signing:
            return False
        issued_at = min(certificate.not_valid_before_utc + BACKDATING, self._plane.now())
        number = number_after(0, issued_at)
        with self._plane.database.begin() as transaction:
            transaction.execute(
                update(Job).where(Job.order_number < number).values(order_number=number)
            )
        self._signing = certificate
        return True


def certificate_files(settings: CloudSettings) -> dict[str, Path]:
    """Return where the cloud's own certificates are, by what they are for."""
    own = settings.directory / "credentials"
    api = own / "api.crt" if settings.tls_directory is None else settings.tls_directory / "tls.crt"
    return {API: api} | {f"the {user}": own / f"{user}.crt" for user in (CONTROL, AGGREGATOR)}


def broker_watches(settings: CloudSettings, endpoint: Endpoint) -> dict[str, CertificateWatch]:
    """Return watches, not yet started, on the broker as we reach it and as nodes do."""
    if endpoint.ca_file is None:
        return {}
    host = settings.advertised_host or endpoint.host
    port = settings.advertised_port or endpoint.port
    watches = {"the broker": CertificateWatch(endpoint)}
    if (advertised := replace(endpoint, host=host, port=port)) != endpoint:
        watches[f"the broker at {host}:{port}"] = CertificateWatch(advertised)  # A proxy, maybe.
    return watches
