"""A shard's side of the control plane: enrols it, checks in, and keeps on its volume all that it
needs to start again without the control plane.

Each check-in costs a TLS handshake. So a depot checks in when it has news, when its uplink returns
and when the control plane calls it, and otherwise every few hours.
"""

import secrets
import shutil
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from math import inf

from hetertrain_core.base import config
from hetertrain_core.base.errors import ControlError, HetertrainError, SettingsError, StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.base.retry import retry_seconds
from hetertrain_core.identity.acl_folder import RIGHTS_BYTES_MAX, AclFolder
from hetertrain_core.identity.broker_renewal import CERTIFICATE_FILE as BROKER_CERTIFICATE_FILE
from hetertrain_core.identity.check_in import (
    CHECK_IN_SECONDS,
    DEPOT_CHECK_IN_SECONDS,
    SIGNED_PREFIX,
    CheckIn,
    CloudTime,
    GatewayFigures,
    Instructions,
    State,
)
from hetertrain_core.identity.control import ControlClient
from hetertrain_core.identity.enrolment import (
    AUTHORITY_FILE,
    CERTIFICATE_FILE,
    KEY_FILE,
    enrol,
    is_renewal_due,
    note_advertised,
    renew,
)
from hetertrain_core.identity.known_brokers import BrokerAddress, brokers_file
from hetertrain_core.identity.security import Signer, rewrite
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.shards import gateway_name
from hetertrain_edge.shard.revocations import newly_locked_out, with_plugin_right
from hetertrain_edge.shard.settings import ShardSettings
from hetertrain_edge.shard_contract import INSTRUCTIONS_FILE as FILE

PAUSE_SECONDS_MIN = 0.5
DEPOT_BURST, DEPOT_PAUSE_SECONDS = 20, 60.0
"""After so many check-ins in quick succession, a depot's further news waits for this long."""
TIMEOUT_SECONDS = 10.0
DISK_FREE_BYTES_MIN = 64 << 20
"""With less room, a depot says that its disk is full."""
CLOCK_STEP_SECONDS = 120.0
"""A depot checks in when its clock is set by more than this."""
RETRY_SECONDS_MAX = 1800.0
PASSING = frozenset(
    {
        *("control_unreachable", "approval_pending", "too_often", "changed_meanwhile"),
        *("store_unavailable", "broker_unreachable", "answer_invalid"),
    }
)
"""Problems that go away by themselves, like any answer of a proxy."""


@dataclass(frozen=True, slots=True)
class Instructed:
    """The control plane has answered, and the files that it sent are written."""

    instructions: Instructions
    must_reload: bool
    locked_out: tuple[str, ...] = ()
    """The nodes that have lost all rights with these files."""


@dataclass(frozen=True, slots=True)
class Refused:
    """The cell cannot enrol or check in until somebody changes something."""

    error: HetertrainError


def saved_instructions(settings: ShardSettings) -> Instructions | None:
    """Return the last instructions; None: there are none that can be read."""
    try:
        return Instructions.model_validate_json((settings.directory / FILE).read_bytes())
    except OSError, ValueError:
        return None


def _is_passing(error: HetertrainError) -> bool:
    problem = error.problem if isinstance(error, ControlError) else ""
    return problem in PASSING or problem.startswith("http_5")


def _cloud_time(client: ControlClient, refusal: ControlError) -> int:
    """Ask for the control plane's time. A check-in with that date is as hard to replay as any, so a
    depot with a wrong clock still gets its revocations.

    Raises:
        ControlError: ``refusal``, if the control plane does not answer.
    """
    try:
        return CloudTime.model_validate(client.request_as_node("/time", None)).seconds
    except ControlError as error:
        raise refusal from error


class CheckIns(threading.Thread):
    """Talks to the control plane, so that the cell never waits for it."""

    def __init__(
        self,
        settings: ShardSettings,
        put: Callable[[Instructed | Refused], None],
        log: Logger,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(name="check-ins", daemon=True)
        self._settings, self._put, self._log, self._clock = settings, put, log, clock
        self._boot = secrets.token_hex(8)
        self._rights = AclFolder(settings.broker_directory, settings.directory / AUTHORITY_FILE)
        self._figures: tuple[State, list[GatewayFigures]] = ("starting", [])
        self._is_due, self._stopping = threading.Event(), threading.Event()
        saved = saved_instructions(settings)
        self._named = {
            gateway_name(settings.node, job.name) for job in (saved.jobs if saved else ())
        }
        self._gone: set[str] = set()
        """The gateways that the last instructions name, and those that only the ones before did."""
        self._num_failed, self._paid_at = 0, -inf
        """The failures in a row, and when the check-ins so far would have ended at one a minute."""
        self._news: object = None
        self._is_known = False
        """The control plane has taken a check-in of this process."""
        self._clock_lead, self._is_disk_full = time.time() - time.monotonic(), False
        self._write_failure = ""
        """Why the last instructions could not be saved; empty: they were."""
        self.problem = ""
        """Why the last check-in failed; empty: it did not."""

    def report(self, state: State, gateways: list[GatewayFigures]) -> None:
        """Set what the next check-in says; another state or gateway is told at once."""
        settings, self._figures = self._settings, (state, gateways)
        told = {each.job: each.is_up for each in gateways}
        if settings.depot:  # Its gateways' heartbeats say the rest.
            told = {
                each.job: bool(each.backlog_updates)
                for each in gateways
                if state == "drained"
                or not settings.certificate_of(gateway_name(settings.node, each.job)).exists()
            }
            self._look_at_machine()
        before, self._news = self._news, (state, told)
        if self._news != (before or ("starting", {})):
            self.ask()

    def _look_at_machine(self) -> None:
        """Check in when the depot's clock was set, or its disk has filled up or has room again."""
        lead = time.time() - time.monotonic()
        try:
            free = shutil.disk_usage(self._settings.directory).free
        except OSError:
            return  # The next write says what is wrong.
        is_full = free < (2 if self._is_disk_full else 1) * DISK_FREE_BYTES_MIN  # No flapping.
        if abs(lead - self._clock_lead) > CLOCK_STEP_SECONDS or is_full != self._is_disk_full:
            self._clock_lead, self._is_disk_full = lead, is_full
            self.ask()

    def ask(self) -> None:
        """Check in soon, because the control plane may have news."""
        self._is_due.set()

    def stop(self) -> None:
        """End. A shard checks in a last time, for ``TIMEOUT_SECONDS`` at most."""
        self._stopping.set()
        self._is_due.set()
        self.join(0.0 if self._settings.depot else TIMEOUT_SECONDS)

    def run(self) -> None:
        """Check in until stopped."""
        while True:
            self._is_due.clear()
            is_last = self._stopping.is_set()
            if not (is_last and self._settings.depot):
                self._attempt()
            if is_last:
                return
            least, most = self.pauses()
            self._stopping.wait(least)
            if not self._stopping.is_set():
                self._is_due.wait(most - least)

    def pauses(self) -> tuple[float, float]:
        """Return the seconds until the next check-in if there is news, and if there is none."""
        if not self._settings.depot:
            return PAUSE_SECONDS_MIN, CHECK_IN_SECONDS
        # Rights that come before ``due_at`` may be left for a later check-in.
        free_at = max(self._rights.due_at, self._paid_at - DEPOT_BURST * DEPOT_PAUSE_SECONDS)
        least = max(PAUSE_SECONDS_MIN, free_at - self._clock())
        if not self._num_failed:
            return least, DEPOT_CHECK_IN_SECONDS
        # Until its first instructions, it has no link on which it could be called.
        longest = RETRY_SECONDS_MAX if self._named else DEPOT_PAUSE_SECONDS
        return least, max(least, retry_seconds(self._num_failed, CHECK_IN_SECONDS, longest))

    def _attempt(self) -> None:
        try:
            self._enrol_and_check_in()
        except (HetertrainError, OSError, ValueError) as error:
            if str(error) != self.problem:
                self._log.warning("check_in_failed", error=str(error))
            self.problem, self._num_failed = str(error), self._num_failed + 1
            if isinstance(error, HetertrainError) and not _is_passing(error):
                self._put(Refused(error))
        else:
            self._is_known, self.problem, self._num_failed = True, "", 0
            self._paid_at = max(self._paid_at, self._clock()) + DEPOT_PAUSE_SECONDS

    def _enrol_and_check_in(self) -> None:
        try:
            self._enrol_as_needed()
        except ControlError as error:
            if not (advice := self._enrolment_advice(error.problem)):
                raise
            said = str(error).removeprefix(f"{error.problem}: ")
            raise ControlError(error.problem, f"{said}. {advice}") from error
        if self._settings.depot:
            self._renew_enrolment()

    def _renew_enrolment(self) -> None:
        """Renew the enrolment's certificate when due, because only a renewal brings an extended
        fleet CA. A depot's gateways never renew: its check-ins replace their certificates earlier.
        """
        directory = self._settings.directory
        try:
            now = datetime.fromtimestamp(time.time(), UTC)
            if is_renewal_due(directory / CERTIFICATE_FILE, now):
                renew(
                    url=self._settings.control_url,
                    key_file=directory / KEY_FILE,
                    certificate_file=directory / CERTIFICATE_FILE,
                    authority_file=directory / AUTHORITY_FILE,
                )
        except (HetertrainError, OSError, ValueError) as error:  # The next check-in tries again.
            self._log.warning("certificate_not_renewed", error=str(error))

    def _enrol_as_needed(self) -> None:
        """Check in. Enrol first without a certificate, and again if a token may end a refusal."""
        if not (self._settings.directory / CERTIFICATE_FILE).exists():
            self._enrol()
        try:
            self._check_in()
        except ControlError as error:
            # Whoever starts a removed cell wants it back; one that is removed at work stays out.
            # A refused host needs another token, which the operator may have supplied by now.
            if error.problem not in ("cell_removed", "cell_host_refused") or self._is_known:
                raise
            try:
                self._enrol()
            except HetertrainError as failure:
                if error.problem == "cell_removed" or _is_passing(failure):
                    raise
                raise error from failure
            self._check_in()

    @property
    def _enrolment_token_command(self) -> str:
        """The command for a token that serves both a new cell and a cell's new hardware."""
        settings = self._settings
        return (
            f"`hetertrain enrolment-token create --role gateway --node {settings.node} "
            f"--shard-host {settings.advertised_host}`"
        )

    def _enrolment_advice(self, problem: str) -> str:
        """Return what an operator does about a refusal; empty: no enrolment token helps."""
        settings = self._settings
        file = settings.claim_file or "a file that --claim-file names"
        steps = f"put a token from {self._enrolment_token_command} into {file}, and start again"
        if problem == "cell_refused":
            certificate = settings.directory / CERTIFICATE_FILE
            return (
                "If it awaits approval, run `hetertrain node approve`. If it was revoked or "
                f"replaced, and is to serve again, delete {certificate}, {steps}"
            )
        if problem == "cell_host_refused":
            return f"Correct --advertised-host, or, if only the token forbids that host, {steps}"
        if problem == "node_exists" or problem.startswith("claim_"):
            return f"To make this machine the shard {settings.node}, {steps}"
        return ""

    def _enrol(self) -> None:
        settings = self._settings
        if settings.claim_file is None:
            raise SettingsError(
                f"{settings.node} is not enrolled: give --claim-file, with an enrolment token from "
                f"{self._enrolment_token_command}"
            )
        enrol(
            url=settings.control_url,
            claim=config.read_text(settings.claim_file, "the enrolment token").strip(),
            node=settings.node,
            directory=settings.directory,
            job=None,
            wait_seconds=0.0,
            on_waiting=lambda: None,
            role="edge",
        )
        self._log.info("cell_enrolled")

    def _check_in(self) -> None:
        settings = self._settings
        pem = (settings.directory / AUTHORITY_FILE).read_text("ascii")
        with ControlClient(
            settings.control_url, authority_pem=pem, timeout_seconds=TIMEOUT_SECONDS
        ) as client:
            try:
                told = self._send(client, int(time.time()))
            except ControlError as error:
                if error.problem != "cell_clock_wrong" or not settings.depot:
                    raise
                told = self._send(client, _cloud_time(client, error))
                self._log.warning("clock_wrong", error=str(error))
        try:
            self._install(told)
        except StoreError as error:
            self._write_failure = f"its disk is full or broken ({str(error).partition('; ')[0]})"
            raise
        if self._write_failure:
            self._write_failure = ""
            self.ask()

    def _send(self, client: ControlClient, at: int) -> Instructions:
        settings, (state, gateways) = self._settings, self._figures
        directory = settings.directory
        certificate = settings.broker_directory / BROKER_CERTIFICATE_FILE
        full = f"its disk is full, with less than {2 * DISK_FREE_BYTES_MIN >> 20} MiB free"
        text = CheckIn(
            name=settings.node,
            at=at,
            boot=self._boot,
            host=settings.advertised_host,
            port=settings.advertised_port or settings.listen_port,
            state=state,
            gateways=gateways,
            broker_certificate=certificate.read_text("ascii") if certificate.exists() else "",
            rights_digest=self._rights.known(self._clock()),
            is_depot=settings.depot,
            clock=int(time.time()),
            disk_problem=full if self._is_disk_full else self._write_failure[:500],
        ).model_dump_json()
        signer = Signer(directory / KEY_FILE, directory / CERTIFICATE_FILE)
        signature, _ = signer.sign(SIGNED_PREFIX + text.encode())
        body = {"check_in": text, "signature": signature.hex()}
        answer = client.request_as_node("/cell-check-ins", body, RIGHTS_BYTES_MAX)
        return Instructions.model_validate(answer)

    def _install(self, told: Instructions) -> None:
        settings = self._settings
        must_reload = False
        locked_out: tuple[str, ...] = ()
        if told.rights is not None and self._clock() >= self._rights.urgent_at:
            locked_out = newly_locked_out(settings.broker_directory, told.rights)
            self._rights.install(with_plugin_right(told.rights, settings.node), self._clock())
            must_reload = True
        try:
            certificate = settings.broker_directory / BROKER_CERTIFICATE_FILE
            must_reload |= rewrite(certificate, told.certificate)
            self._delete_unused(told)
            address = BrokerAddress(
                host=told.broker_host,
                port=told.broker_port,
                is_tls=True,
                websocket_path=told.broker_websocket_path,
                ca=told.broker_ca,
                retired_hosts=told.retired_broker_hosts,
            )
            note_advertised(address, settings.directory / CERTIFICATE_FILE)
            for job in told.jobs:
                if job.certificate is not None:
                    name = gateway_name(settings.node, job.name)
                    rewrite(settings.certificate_of(name), job.certificate)
                    note_advertised(address, settings.certificate_of(name))
            told = told.model_copy(update={"rights": None})
            rewrite(settings.directory / FILE, told.model_dump_json())  # Last: all else is there.
        finally:  # On a full disk too, the broker must learn of a revocation.
            if settings.certificate_of(gateway_name(settings.node, topics.NO_JOB)).exists():
                self._put(Instructed(told, must_reload, locked_out))

    def _delete_unused(self, told: Instructions) -> None:
        """Delete the certificates of jobs that are gone and never had a gateway here. One check-in
        later, because the cell may be starting that gateway just now.
        """
        settings = self._settings
        gone, named = self._gone, {gateway_name(settings.node, job.name) for job in told.jobs}
        self._gone, self._named = self._named - named, named
        for name in gone - named:
            if not (settings.gateways_directory / name).exists():
                brokers_file(settings.certificate_of(name)).unlink(missing_ok=True)
                settings.certificate_of(name).unlink(missing_ok=True)
