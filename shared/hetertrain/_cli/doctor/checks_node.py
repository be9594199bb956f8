"""What a doctor looks at on the node itself, and between it and the control plane: disk, clock,
certificate, control plane.
"""

import datetime
import os
import shutil
import ssl
import tempfile
import time
from contextlib import suppress
from email.utils import parsedate_to_datetime
from pathlib import Path

import httpx2
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.x509.oid import NameOID

from hetertrain._cli.command import SECOND_NAMES
from hetertrain._cli.doctor.checks_link import NETWORK_SECONDS_MAX, check_advertised
from hetertrain._cli.doctor.run import (
    BUSY,
    SECONDS_MAX,
    CheckStatus,
    DoctorCheck,
    DoctorFinding,
    failed,
    ok,
    skipped,
    warning,
)
from hetertrain_core.base.config import read_text
from hetertrain_core.base.errors import ControlError, CredentialError, SettingsError, TpmError
from hetertrain_core.base.text import first_of, printable
from hetertrain_core.identity.control import ControlClient, http_client
from hetertrain_core.identity.security import Signer, certified_role, read_certificate, read_key
from hetertrain_core.link.service import BrokerSettings
from hetertrain_core.storage.database import owner_of
from hetertrain_core.transport.endpoint import is_in_tpm

FREE_BYTES_MIN = 64 << 20
CLOCK_SECONDS_MAX = 60.0
"""A clock may be so far from the control plane's."""
REACH = f"check control_url, and that the network allows HTTPS; {BUSY}"


def node_checks(settings: BrokerSettings, node: str, directory: Path) -> list[DoctorCheck]:
    """Return the checks of a node's disk (its state is in ``directory``), clock and certificate,
    and, as the last, of the way to the control plane.
    """
    broken = (
        "check the disk; an overloaded machine can cause this too, so try again when it is idle"
    )
    return [
        DoctorCheck(("disk",), lambda: [check_disk(directory)], SECONDS_MAX, broken),
        DoctorCheck(("clock",), lambda: [check_clock(settings)], NETWORK_SECONDS_MAX, REACH),
        DoctorCheck(
            ("certificate",), lambda: [check_credentials(settings, node)], SECONDS_MAX, broken
        ),
        DoctorCheck(("control",), lambda: [check_control(settings)], NETWORK_SECONDS_MAX, REACH),
    ]


def check_disk(directory: Path) -> DoctorFinding:
    """Look whether state can be written, how much room there is, and which process uses it."""
    place = next(each for each in (directory, *directory.absolute().parents) if each.exists())
    try:
        if place == directory:
            with tempfile.TemporaryFile(dir=directory) as file:
                file.write(bytes(4096))
                file.flush()
                os.fsync(file.fileno())
        elif not (place.is_dir() and os.access(place, os.W_OK | os.X_OK)):
            return failed(
                f"{directory} cannot be created in {place}",
                "name another state_directory, or give this user write permission there",
            )
        free_bytes = shutil.disk_usage(place).free
    except OSError as error:
        advice = "check the disk, its free space and permissions, or name another state_directory"
        return failed(f"{directory} cannot be written: {error}", advice)
    found = f"{directory}, {free_bytes >> 20} MiB free"
    if free_bytes < FREE_BYTES_MIN:
        return failed(found, f"free at least {FREE_BYTES_MIN >> 20} MiB")
    owner = owner_of(directory)
    return ok(found + (f"; in use by process {owner}" if owner else "; not in use"))


def check_clock(settings: BrokerSettings) -> DoctorFinding:
    """Compare the clock with our certificate's beginning, and with the control plane's clock."""
    now = datetime.datetime.now(datetime.UTC)
    advice = "set the clock, for example with NTP: certificates and signatures depend on it"
    begins = None
    if settings.tls_certificate_file is not None:
        # What is wrong with the certificate, its own check says.
        with suppress(CredentialError):
            begins = read_certificate(Path(settings.tls_certificate_file)).not_valid_before_utc
    if begins is not None and now < begins:
        return failed(f"{now:%F %T} UTC is before the certificate's start, {begins:%F %T}", advice)
    offset = control_offset_seconds(settings.control_url) if settings.control_url else None
    if offset is None:
        finding = skipped if begins is None else ok
        return finding(f"{now:%F %T} UTC; no control plane reported a time to compare with")
    found = f"{now:%F %T} UTC, {offset:+.0f} s from the control plane's"
    return ok(found) if abs(offset) <= CLOCK_SECONDS_MAX else failed(found, advice)


def control_offset_seconds(url: str) -> float | None:
    """Return our clock minus the control plane's, to a second; None: nobody says.

    Nobody is authenticated, since with a wrong clock no certificate is valid, and nothing but the
    time is asked for and believed.
    """
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    began = time.time()
    try:
        with http_client(url, context) as http:
            date = http.head(f"{url.rstrip('/')}/healthz").headers.get("Date", "")
            theirs = parsedate_to_datetime(date).timestamp()
    except httpx2.HTTPError, httpx2.InvalidURL, SettingsError, ValueError:
        return None
    # A date is cut to the second.
    return (began + time.time()) / 2 - (theirs + 0.5)


def check_credentials(settings: BrokerSettings, node: str) -> DoctorFinding:
    """Check the node's certificate, and that its authority file holds only the fleet CA."""
    finding, file = check_certificate(settings, node), settings.authority_file
    if file is None or not (foreign := _foreign_certificates(Path(file))):
        return finding
    found = f"{file} also trusts {first_of(foreign, 3)}, which is not the fleet CA; {finding.found}"
    advice = (
        "unless you added that certificate, an impostor has answered the enrolment: revoke its "
        "enrolment token and this node, and enrol under a new name in an empty directory"
    )
    if finding.status is CheckStatus.FAILED:
        return failed(found, f"{advice}; otherwise {finding.advice}")
    return warning(found, advice)


def _foreign_certificates(file: Path) -> list[str]:
    """Describe each certificate in an authority file whose key is not that of the first."""
    try:
        text = file.read_bytes()
        own, *others = x509.load_pem_x509_certificates(text)
        foreign = [
            f"{printable(each.subject.rfc4514_string())} "
            f"(SHA-256 {each.fingerprint(SHA256()).hex()})"
            for each in others
            if each.public_key() != own.public_key()
        ]
    except OSError:  # The certificate's check reports that.
        return []
    except ValueError, x509.InvalidVersion, UnsupportedAlgorithm:
        foreign, others = [], []
    # OpenSSL also trusts forms that this parser skips or refuses, such as TRUSTED CERTIFICATE.
    return foreign + ["an unreadable entry"] * (text.count(b"-----BEGIN ") > 1 + len(others))


def check_certificate(settings: BrokerSettings, node: str) -> DoctorFinding:
    """Look whether our certificate is good: key, dates, authority, name and role."""
    if settings.tls_certificate_file is None and settings.tls_key_file is None:
        return skipped("not used: tls_certificate_file is not set")
    part = SECOND_NAMES.get(settings.section, settings.section)
    again = f"enroll again: hetertrain {part} enroll"
    if settings.tls_certificate_file is None or settings.tls_key_file is None:
        return failed(
            "only one of tls_certificate_file and tls_key_file is set", "set both, or neither"
        )
    file = Path(settings.tls_certificate_file)
    try:
        certificate, key = read_certificate(file), read_key(Path(settings.tls_key_file))
        if settings.authority_file is not None:
            certificate.verify_directly_issued_by(read_certificate(Path(settings.authority_file)))
        is_pair = key.public_key() == certificate.public_key()
        where = _time_tpm(Path(settings.tls_key_file), file)
    except CredentialError as error:
        return _unreadable(error, again)
    except ValueError, TypeError, InvalidSignature:
        return failed(f"{file} was not issued by the CA in {settings.authority_file}", again)
    if not is_pair:
        return failed(f"{settings.tls_key_file} is not the key of {file}", again)
    now, ends = datetime.datetime.now(datetime.UTC), certificate.not_valid_after_utc
    if now > ends:
        remedy = "start the node, which renews it" if settings.control_url else again
        return failed(f"{file} expired on {ends:%F %T} UTC", f"check the clock, then {remedy}")
    names = [str(n.value) for n in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
    if settings.authority_file is not None and names != [node]:
        advice = "set node to the name that was enrolled"
        return failed(f"{file} is issued to {', '.join(names)}, not to {node}", advice)
    role = certified_role(certificate)
    if settings.authority_file is not None and role not in (None, settings.section):
        return failed(f"{file} is for the role {role}, not {settings.section}", again)
    days = (ends - now).days
    return ok(f"issued to {', '.join(names)}, for {days} more days, until {ends:%F}{where}")


def _unreadable(error: CredentialError, again: str) -> DoctorFinding:
    if isinstance(error, TpmError):
        return failed(error.reason, error.advice)
    return failed(str(error), f"check the file and its permissions, or {again}")


def _time_tpm(key_file: Path, certificate_file: Path) -> str:
    """Sign once if the key is in the TPM, and say how long that took."""
    if not is_in_tpm(key_file):
        return ""
    began = time.monotonic()
    Signer(key_file, certificate_file).sign(b"")
    return f"; its key is in the TPM, which signs in {1000 * (time.monotonic() - began):.0f} ms"


def check_control(settings: BrokerSettings) -> DoctorFinding:
    """Look whether the control plane answers, where our certificate is to be renewed."""
    url = settings.control_url
    if url is None:
        return skipped("not used: control_url is not set")
    advice = "check control_url, tls_ca_file and the network: the certificate is renewed there"
    try:
        ca_file = settings.tls_ca_file
        pem = None if ca_file is None else read_text(Path(ca_file), "tls_ca_file")
        with ControlClient(url, authority_pem=pem) as client:
            client.ready()
    except (ControlError, SettingsError, ssl.SSLError) as error:
        is_late = isinstance(error.__cause__, httpx2.TimeoutException)
        return failed(str(error), f"{advice}; {BUSY}" if is_late else advice)
    return check_advertised(settings)
