"""A node's side of enrolment: makes its key, asks for a certificate, and renews it without hands.

What it needs to take part is written into one folder: key, certificate, the fleet's authority, and
a settings file for ``--config``. The key is made there and never leaves.
"""

import datetime
import os
import random
import re
import ssl
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cryptography import x509

from hetertrain_core.base.config import PREFIX, read_text, read_toml
from hetertrain_core.base.errors import (
    ControlError,
    CredentialError,
    HetertrainError,
    SettingsError,
    StoreError,
    TpmError,
)
from hetertrain_core.base.logging import get_logger
from hetertrain_core.base.retry import retry_seconds
from hetertrain_core.identity.fleet_key import NOTHING_SAID, FleetKeyChoice
from hetertrain_core.identity.issued import (
    VerifiedEnrolment,
    holder_names,
    to_pem,
    verify_address,
    verify_enrolment,
    verify_renewal,
)
from hetertrain_core.identity.key_store import KeyStore
from hetertrain_core.identity.known_brokers import BrokerAddress, KnownBrokers, brokers_file
from hetertrain_core.identity.security import (
    load_or_make_key,
    make_request,
    read_key,
    rewrite,
    utc_now,
    write_private,
)
from hetertrain_core.protocol.messages import GATEWAY_ROLE
from hetertrain_core.storage.earlier_names import record_renaming
from hetertrain_core.storage.outputs import set_aside
from hetertrain_core.transport.endpoint import is_in_tpm

if TYPE_CHECKING:
    from tomlkit import TOMLDocument

KEY_FILE = "node.key"
NEXT_KEY_FILE = "node.key.next"
"""A new key waits here until it is certified, so a refusal leaves the old key in use."""
CERTIFICATE_FILE = "node.crt"
AUTHORITY_FILE = "authority.crt"
SETTINGS_FILE = "hetertrain.toml"
CLAIM_PREFIX = "htc"
APPROVAL_POLL_SECONDS = 5.0
CERTIFICATE_LIFETIME = datetime.timedelta(days=30)
"""From the issue of a node's certificate, which is valid from before that time."""
RENEWAL_SHARE = 1 / 3
"""A certificate is renewed when so much of its life is left."""
EARLY_RENEWAL_SHARE = 0.49
"""A depot's vehicle asks soon after the cloud first grants a new certificate, at half its life. The
answer needs a connection of the depot and a further visit, and must arrive before the expiry."""
LOOK_SECONDS = 5.0
"""How often the clock is compared with the certificate: a vehicle's is set some time after boot."""
OFFLINE_SECONDS_MAX = 10.0
"""Between requests that reach nobody, and so cost next to nothing, once the certificate expired."""
RETRY_SECONDS_MAX = 30.0
"""Between requests that either reach nobody or are for an expired certificate."""
CHECK_SECONDS = 3600.0
"""Between other requests."""
REFUSED_CHECK_SECONDS = 6 * 3600.0
ANSWERS_MAX = 4
"""So many relayed answers wait for the renewer's thread. A further one displaces the oldest."""


@dataclass(frozen=True, slots=True)
class Enrolled:
    """What a node was given."""

    node: str
    jobs: tuple[str, ...]
    settings: Path
    data_directory: Path | None = None
    """Where a vehicle's task finds its data; None for a gateway."""
    earlier_data_directory: Path | None = None
    """The data directory of the vehicle's previous name, if this enrolment has renamed it."""
    job: str | None = None
    """The job that the settings name."""


@dataclass(frozen=True, slots=True)
class _Token:
    """The parts of an enrolment token."""

    secret: str = field(repr=False)
    """What the control plane gets."""
    authority: str
    """The fleet CA's fingerprint."""
    fleet_key: str | None
    """The fleet key's fingerprint, which the operator's machine appends."""


def _read_token(claim: str) -> _Token:
    found = re.fullmatch(rf"({CLAIM_PREFIX}\.[^.]*\.[^.]*\.([^.]*))(?:\.([0-9a-f]{{64}}))?", claim)
    if found is None:
        raise CredentialError(f"an enrolment token looks like {CLAIM_PREFIX}.….….…: copy all of it")
    return _Token(found[1], found[2], found[3])


def enrol(
    *,
    url: str,
    claim: str,
    node: str,
    directory: Path,
    job: str | None,
    wait_seconds: float,
    on_waiting: Callable[[], None],
    in_tpm: bool = False,
    role: str = "vehicle",
    fleet_key: FleetKeyChoice = NOTHING_SAID,
) -> Enrolled:
    """Enrol this machine as ``node`` and write what it needs into ``directory``; to do so again is
    harmless. Wait for approval, where the claim asks for it.

    A new name gets a new key. With ``in_tpm``, a vehicle's key is created in the TPM unless it is
    there already. Either replaces the key in ``directory``.

    Raises:
        CredentialError: the claim is malformed, somebody else answers at ``url``, or the TPM fails.
        SettingsError: the key would move to the TPM while its agent runs, or it is unclear which
            fleet key a vehicle trusts. The token is not spent then.
        ControlError: it is refused, not approved in time, or nobody answers.
    """
    from hetertrain_core.identity.control import ControlClient, fetch_authority

    token, stored = _read_token(claim), _stored_settings(directory, role)
    fingerprint = None
    if role != GATEWAY_ROLE:
        trusted = _vehicle_setting(stored, "fleet_key").lower()
        fingerprint = fleet_key.decide(in_token=token.fleet_key, trusted=trusted)
    pem = fetch_authority(url, token.authority)
    key_file = _choose_key(directory, node, in_tpm=in_tpm)
    store: KeyStore = "tpm" if is_in_tpm(key_file) else "file"
    key = load_or_make_key(key_file)
    body = {"claim": token.secret, "request": make_request(key, node, store=store)}
    deadline = time.monotonic() + wait_seconds
    with ControlClient(url, authority_pem=pem) as client:
        while True:
            answer = client.request_as_node("/enrolments", body)
            if answer.get("certificate", "") is not None:
                break
            on_waiting()
            if time.monotonic() >= deadline:
                raise ControlError("approval_pending", "not approved yet: ask again later")
            threading.Event().wait(APPROVAL_POLL_SECONDS)
    verified = verify_enrolment(
        answer, fingerprint=token.authority, node=node, role=role, key=key.public_key()
    )
    enrolled = write_enrolment(directory, url, verified, job, fingerprint)
    if key_file.name == NEXT_KEY_FILE:
        try:
            write_private(directory / KEY_FILE, key_file.read_bytes())
            key_file.unlink()
        except OSError as error:
            raise StoreError(f"cannot move {key_file}: {error}; enroll again") from error
    return enrolled


def _choose_key(directory: Path, node: str, *, in_tpm: bool) -> Path:
    """Return the file of the key to enrol with. It need not exist yet, unless it is a TPM's."""
    current, following = directory / KEY_FILE, directory / NEXT_KEY_FILE
    is_spent = False
    with suppress(CredentialError):  # There is no certificate, or no next key.
        held = _certificate(directory / CERTIFICATE_FILE)
        # The directory may be a copy of another vehicle's, or the last change of key was cut short.
        is_spent = (
            holder_names(held) != {node} or held.public_key() == read_key(following).public_key()
        )
    if in_tpm or (is_spent and is_in_tpm(current)):
        return _key_in_tpm(directory, keeps_current=not is_spent)
    return following if is_spent else current


def _key_in_tpm(directory: Path, *, keeps_current: bool) -> Path:
    """Return the file of a key that this machine's TPM signs with; create one if there is none."""
    from hetertrain_core.transport.tpm.key import create_key, sign

    def works(file: Path) -> bool:
        try:
            return is_in_tpm(file) and bool(sign(file, b""))
        except TpmError as error:
            if not error.is_key_lost:  # The key may work again once the fault is mended.
                raise
            return False

    if keeps_current and works(directory / KEY_FILE):
        return directory / KEY_FILE
    _require_stopped_agent(directory)
    if not works(file := directory / NEXT_KEY_FILE):
        write_private(file, create_key())
    return file


def _require_stopped_agent(directory: Path) -> None:
    """Refuse to replace the key of an agent that runs, which would go on signing with the old."""
    from hetertrain_core.storage.database import owner_of

    settings = _stored_settings(directory, "vehicle")
    is_enrolled = {"node", "state_directory"} <= settings.keys()
    if is_enrolled and (process := owner_of(_data_directory(settings).parent)):
        raise SettingsError(f"stop the agent (process {process}) before its key is replaced")


def _stored_settings(directory: Path, role: str) -> dict[str, Any]:
    document = _read_document(directory / SETTINGS_FILE)
    return {**document.get("common", {}), **document.get(role, {})}


def write_enrolment(
    directory: Path,
    url: str,
    enrolment: VerifiedEnrolment,
    job: str | None,
    fleet_key: str | None = None,
) -> Enrolled:
    """Write what the control plane at ``url`` answered. Of a settings file that is there already,
    only what the fleet decides is replaced: rules, budgets and comments are the owner's.

    Raises:
        SettingsError: that file cannot be read.
    """
    jobs, is_vehicle = enrolment.jobs, enrolment.role != GATEWAY_ROLE
    # A vehicle works on what the control plane says.
    is_clear = len(jobs) == 1 and not is_vehicle
    chosen = job or (jobs[0] if is_clear else None)
    broker = enrolment.broker
    directory = directory.resolve()
    trusted, authority = directory / AUTHORITY_FILE, enrolment.authority.encode()
    if not trusted.is_file() or trusted.read_bytes() != authority:
        set_aside(directory, [AUTHORITY_FILE, CERTIFICATE_FILE])  # They are of another authority.
    write_private(trusted, authority)
    write_private(directory / CERTIFICATE_FILE, enrolment.certificate.encode())

    settings = directory / SETTINGS_FILE
    document = _read_document(settings)
    common = document.setdefault("common", {})
    common.setdefault("state_directory", str(directory / "state"))
    if chosen is not None:
        common["job"] = chosen
    _set_connection(common, directory, url, broker)
    own = document.setdefault(enrolment.role, {})
    earlier = None
    if is_vehicle and own.get("node", enrolment.node) != enrolment.node:
        earlier = _data_directory({**common, **own})
        if earlier.parent.exists():
            record_renaming(earlier.parent, earlier.parent.with_name(enrolment.node))
        # A new name must not bring a fresh privacy budget.
        ledger = earlier.with_name("privacy")
        if ledger.exists() and "privacy_directory" not in common:
            own.setdefault("privacy_directory", str(ledger))
    own["node"] = enrolment.node
    if fleet_key is not None and is_vehicle:
        own["fleet_key"] = fleet_key
    write_private(settings, document.as_string().encode())
    if broker.is_tls:
        known = KnownBrokers(enrolled=broker.place, advertised=broker, working=broker)
        rewrite(brokers_file(directory / CERTIFICATE_FILE), known.model_dump_json())
    data = _data_directory({**common, **own}) if is_vehicle else None
    return Enrolled(enrolment.node, jobs, settings, data, earlier, {**common, **own}.get("job"))


def _set_connection(
    common: dict[str, Any], directory: Path, url: str, broker: BrokerAddress
) -> None:
    """Put the addresses and the credential's files into the table ``common``."""
    given: dict[str, str | int | None] = {
        "control_url": url,
        "broker_host": broker.host,
        "broker_port": broker.port,
        "broker_websocket_path": broker.websocket_path,
    }
    files = {
        "authority_file": AUTHORITY_FILE,
        "tls_ca_file": AUTHORITY_FILE,
        "tls_certificate_file": CERTIFICATE_FILE,
        "tls_key_file": KEY_FILE,
    }
    for key, name in files.items():
        given[key] = str(directory / name) if broker.is_tls else None
    if common.get("tls_ca_file") not in (
        None,
        common.get("authority_file"),
        str(directory / AUTHORITY_FILE),
    ):
        del given["tls_ca_file"]  # No enrolment has written it.
    for key, value in given.items():
        if value is None:
            common.pop(key, None)
        else:
            common[key] = value


def _vehicle_setting(settings: Mapping[str, Any], name: str) -> str:
    """Return a setting as the agent will read it: the environment overrides the file."""
    variables = (f"{PREFIX}VEHICLE_{name.upper()}", f"{PREFIX}{name.upper()}")
    return next(filter(None, map(os.environ.get, variables)), str(settings.get(name, "")))


def _data_directory(settings: Mapping[str, Any]) -> Path:
    state = _vehicle_setting(settings, "state_directory")
    # Not created: installations put a link there, with a command that fails on a folder.
    return Path(state, str(settings["node"]), "data")


def _read_document(path: Path) -> TOMLDocument:
    """Return a settings file with its comments; an empty one where there is none."""
    import tomlkit  # An agent, which renews its certificate, does without.
    from tomlkit.exceptions import TOMLKitError

    if path.exists():
        read_toml(path, "the settings")  # tomlkit has no limit for a key's length.
    try:
        return tomlkit.parse(read_text(path, "the settings") if path.exists() else "")
    except TOMLKitError as error:
        raise SettingsError(f"cannot read the settings {path}: {error}") from error


def renew(*, url: str, key_file: Path, certificate_file: Path, authority_file: Path) -> None:
    """Get a new certificate for the enrolled key, in place of the old one. Store the broker's
    address, which comes with it.

    Raises:
        ControlError: it is refused, or nobody answers.
        CredentialError: key or certificate cannot be read.
    """
    # An agent holds no HTTP library in memory until its certificate is due.
    from hetertrain_core.identity.control import ControlClient

    name = _common_name(_certificate(certificate_file))
    request = make_request(read_key(key_file), name, signs_verdicts=True)
    pem = authority_file.read_text(encoding="ascii")
    with ControlClient(url, authority_pem=pem) as client:
        answer = client.request_as_node("/renewals", {"request": request})
    install_renewal(answer, certificate_file, authority_file)
    note_advertised(verify_address(answer.get("broker")), certificate_file)


def note_advertised(address: BrokerAddress, certificate_file: Path) -> None:
    """Store the broker's address for the node with this certificate, unless it is known.

    Raises:
        StoreError: it cannot be written.
    """
    known = KnownBrokers.read(file := brokers_file(certificate_file))
    if known.told(address) != known:
        rewrite(file, known.told(address).model_dump_json())


def install_renewal(
    answer: Mapping[str, Any],
    certificate_file: Path,
    authority_file: Path,
    *,
    is_relayed: bool = False,
) -> bool:
    """Write a renewed certificate, and the authority's if its own key has extended that; return
    whether the first is new. An answer that ``is_relayed`` may be an old one, so it counts only if
    its certificate outlasts ours.

    Raises:
        CredentialError: the answer has no certificate for our key; nothing was written.
        StoreError: a file cannot be written.
    """
    # The file may be the owner's bundle of several authorities.
    trusted = x509.load_pem_x509_certificates(authority_file.read_bytes())
    renewal = verify_renewal(answer, held := _certificate(certificate_file), trusted)
    if is_relayed and renewal.certificate.not_valid_after_utc <= held.not_valid_after_utc:
        return False
    # The authority comes first: after a power cut between the two, the renewal is still due.
    if renewal.trusted != trusted:
        rewrite(authority_file, to_pem(*renewal.trusted))
    return rewrite(certificate_file, to_pem(renewal.certificate))


def is_renewal_due(
    certificate_file: Path, now: datetime.datetime, share: float = RENEWAL_SHARE
) -> bool:
    """Tell whether at most ``share`` of a certificate's life is left.

    Raises:
        CredentialError: it cannot be read.
    """
    certificate = _certificate(certificate_file)
    begins, ends = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return ends - now <= min(ends - begins, CERTIFICATE_LIFETIME) * share


def _certificate(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except (OSError, ValueError) as error:
        raise CredentialError(f"{path} is not a certificate: {error}; enrol again") from error


def _common_name(certificate: x509.Certificate) -> str:
    return str(certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value)


class Renewer(threading.Thread):
    """Renews a node's certificate before it expires, for as long as the node runs.

    While the API cannot be reached, it also offers a ``relayed_request``. A vehicle sends that to
    its gateway, and gives the answer to ``hear``.
    """

    def __init__(
        self,
        *,
        url: str,
        key_file: Path,
        certificate_file: Path,
        authority_file: Path,
        is_early: bool = False,
    ) -> None:
        """``is_early`` is for a node whose renewal may take days."""
        super().__init__(name="renewer", daemon=True)
        self.relayed_request = ""
        """The certificate request for a gateway to carry, or empty. Any thread may read it."""
        self._replaced: x509.Certificate | None = None
        """The certificate that this request replaces."""
        self._answers: deque[dict[str, str]] = deque(maxlen=ANSWERS_MAX)
        self._share = EARLY_RENEWAL_SHARE if is_early else RENEWAL_SHARE
        self._url = url
        self._key_file = key_file
        self._certificate_file = certificate_file
        self._authority_file = authority_file
        self._stopping, self._woken = threading.Event(), threading.Event()
        self._num_failed = self._num_refused = 0
        self._asks_at = 0.0
        self._is_expired = False

    def stop(self) -> None:
        """End; a request that is under way is not waited for."""
        self._stopping.set()
        self._woken.set()

    def hear(self, certificate: str, authority: str) -> None:
        """Queue the answer to ``relayed_request``. Any thread may call it, and it never blocks."""
        if self.relayed_request:
            self._answers.append({"certificate": certificate, "authority": authority})
            self._woken.set()

    def run(self) -> None:
        """Look at the certificate until stopped."""
        while not self._stopping.is_set():
            self.look(utc_now(), time.monotonic())
            self._woken.wait(LOOK_SECONDS)
            self._woken.clear()

    def look(self, wall: datetime.datetime, now: float) -> None:
        """Renew if that is due at ``wall``, unless it is too soon after the last request; ``now``
        is in monotonic seconds.
        """
        for _ in range(len(self._answers)):
            self._install_relayed(self._answers.popleft(), now)
        try:
            held = _certificate(self._certificate_file)
            if held != self._replaced:
                self.relayed_request, self._replaced = "", None
            is_expired = wall >= held.not_valid_after_utc
            if is_expired != self._is_expired:
                self._is_expired, self._num_failed, self._asks_at = is_expired, 0, now
            if now < self._asks_at or not is_renewal_due(self._certificate_file, wall, self._share):
                return
            self._renew(held)
        except (HetertrainError, OSError, ValueError) as error:
            self._num_failed += 1
            jitter = random.uniform(0.5, 1.0)  # noqa: S311  # spreads requests, guards nothing
            self._asks_at = now + jitter * self._retry_seconds(error)
            if self._num_failed.bit_count() == 1:  # Ever less often: the log may be on flash.
                get_logger().warning("certificate_not_renewed", error=str(error))
        else:
            self._note_renewed(now)

    def _renew(self, held: x509.Certificate) -> None:
        """Ask the API. If that fails for any reason but its refusal, offer a relayed request."""
        try:
            renew(
                url=self._url,
                key_file=self._key_file,
                certificate_file=self._certificate_file,
                authority_file=self._authority_file,
            )
        except ControlError as error:
            if error.problem != "node_refused" and not self.relayed_request:
                key, name = read_key(self._key_file), _common_name(held)
                request = make_request(key, name, signs_verdicts=True, replaces=held)
                self.relayed_request, self._replaced = request, held
            raise

    def _install_relayed(self, answer: Mapping[str, str], now: float) -> None:
        files = self._certificate_file, self._authority_file
        try:
            if install_renewal(answer, *files, is_relayed=True):
                self._note_renewed(now)
        except (HetertrainError, OSError, ValueError) as error:
            self._num_refused += 1
            if self._num_refused.bit_count() == 1:
                get_logger().warning("relayed_renewal_refused", error=str(error))

    def _note_renewed(self, now: float) -> None:
        # By a clock that is ahead, or near the authority's end, it is still due.
        self._num_failed, self._asks_at = 0, now + CHECK_SECONDS
        self.relayed_request, self._replaced = "", None
        get_logger().info("certificate_renewed", file=str(self._certificate_file))

    def _retry_seconds(self, error: Exception) -> float:
        problem = error.problem if isinstance(error, ControlError) else ""
        if problem == "node_refused":
            return REFUSED_CHECK_SECONDS
        is_offline = problem == "control_unreachable" and not is_of_tls(error)
        ceilings = (CHECK_SECONDS, RETRY_SECONDS_MAX, OFFLINE_SECONDS_MAX)
        return retry_seconds(self._num_failed, 2.0, ceilings[is_offline + self._is_expired])


def is_of_tls(error: BaseException) -> bool:
    """Tell whether a handshake failed, which costs kilobytes."""
    cause = error.__cause__ or error.__context__
    return isinstance(error, ssl.SSLError) or (cause is not None and is_of_tls(cause))
