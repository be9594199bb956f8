"""The in-vehicle agent: drives a vehicle's machines with the broker's connection and the trainer
process.

One thread takes events from one mailbox: frames from the broker, reports from the trainer, the
clock. It never trains and never imports torch.

Signals wait in no queue: their source's thread keeps the newest values, and wakes this one if they
change a decision.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from typing import TYPE_CHECKING, Any

from hetertrain._data.live.sources import source_of
from hetertrain._data.live.table import (
    POSITION,
    SignalsHeard,
    SignalTable,
    coarse_position,
    poll_seconds,
)
from hetertrain_core.base.errors import SettingsError, TrainError
from hetertrain_core.base.logging import get_logger, last_lines
from hetertrain_core.base.reasons import Code, Coded, opted_out
from hetertrain_core.identity.signing import Sign
from hetertrain_core.learning.policy import SYNC_PRESETS
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.held_orders import Numbered
from hetertrain_core.link.host import REAL_HOST, Host
from hetertrain_core.link.service import Mailbox, Stop, instance_guard, report_damage, resident_mib
from hetertrain_core.link.uplink.evaluation_client import EvaluationClient
from hetertrain_core.link.uplink.log_share import LogShare
from hetertrain_core.link.uplink.received import DownloadCause
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.inventory import InventoryRequest
from hetertrain_core.protocol.frames import carries
from hetertrain_core.protocol.messages import Assignment, NodeState
from hetertrain_core.protocol.private import restate
from hetertrain_core.protocol.rules.recording import AWAITED
from hetertrain_core.releases.files.downloads import Downloads
from hetertrain_core.releases.signed_states import StateSigner
from hetertrain_core.storage.database import own_directory
from hetertrain_core.storage.modes import close_state
from hetertrain_core.storage.outbox import Outbox
from hetertrain_core.storage.store import FILE, Store
from hetertrain_core.storage.upgrade import prepare_vehicle
from hetertrain_core.storage.writer import Done
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.endpoint import Endpoint, is_in_tpm
from hetertrain_core.transport.pipes.shared_memory import new_memory
from hetertrain_vehicle.driver.driver import VehicleDriver
from hetertrain_vehicle.driver.interface import Driver
from hetertrain_vehicle.link.applicant import Applicant
from hetertrain_vehicle.link.link import Linked, VehicleLink
from hetertrain_vehicle.link.link_renewal import LinkRenewal
from hetertrain_vehicle.link.listed_shards import ListedShards
from hetertrain_vehicle.link.used_broker import UsedBroker
from hetertrain_vehicle.own_entries import private_entries
from hetertrain_vehicle.private.kind import note_privacy, works_privately
from hetertrain_vehicle.queries.evaluations import QueryEvaluations
from hetertrain_vehicle.queries.queries import Answered, AnsweringProcess, Queries
from hetertrain_vehicle.recording.orders import RecordOrders
from hetertrain_vehicle.releases.assignment import JobChoice
from hetertrain_vehicle.releases.own_inventory import OwnInventory
from hetertrain_vehicle.releases.package_files import PackageFiles
from hetertrain_vehicle.releases.package_gate import PackageDecision, PackageGate
from hetertrain_vehicle.releases.releases import Releases
from hetertrain_vehicle.releases.stored_assignment import StoredAssignment
from hetertrain_vehicle.rules.allowance import Transfers
from hetertrain_vehicle.rules.budgets import BudgetLedger
from hetertrain_vehicle.rules.network_type import LinkType
from hetertrain_vehicle.rules.permission import Circumstances, Permission, Permissions
from hetertrain_vehicle.running_settings import publish_settings
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process.trainer_supervisor import (
    Said,
    TrainerSource,
    TrainerSupervisor,
)
from hetertrain_vehicle.worker.class_share import ClassShare
from hetertrain_vehicle.worker.local_model import LocalModel
from hetertrain_vehicle.worker.worker import Worker

if TYPE_CHECKING:
    from hetertrain_core.identity.broker_search import BrokerSearch

LAST_REPORT_SECONDS = 2.0
"""How long an agent that is to end waits for what its trainer still reports."""
PINNED_LEAVE_SECONDS = LAST_REPORT_SECONDS + 1.0
LOG_BYTES = 1 << 20
"""Of the store's log: a vehicle's disk may be small."""
PAGE_BYTES = 1 << 13
"""Of the store: each commit writes whole pages to the flash, and most commits are small."""
ALONE_PATIENCES = 4
"""A gateway that starts with its cell needs a while for the first model."""
MODEL_BEGINS_BYTES = 1 << 16
"""So much comes at once where an aggregator has a model that takes longer."""
NOT_RECORDED = opted_out("it has no data, and its owner's record_signals lacks a signal")
CHECK_SECONDS = 1.0
"""How often rules and budgets are looked at when no signal has changed."""
CHECK_BYTES = 1 << 16
"""And after how much traffic: a fast link could use up a reserve within a second."""


Input = Linked | Said | Done | Answered


class Agent:
    """One vehicle at work."""

    def __init__(
        self,
        settings: VehicleSettings,
        trainers: TrainerSource,
        choice: JobChoice | None = None,
        *,
        is_private: bool | None = None,
        takes_signals: bool = True,
        host: Host = REAL_HOST,
    ) -> None:
        """``choice``: of the jobs that the control plane names; None: the settings name one.
        ``is_private``: what that job has just turned out to be. Unless it ``takes_signals``, its
        caller calls ``stop``. ``host`` provides its clock and its link.
        """
        self._host = host
        self._takes_signals = takes_signals and choice is None
        self._state = settings.state()
        self.is_private = works_privately(settings, choice) if is_private is None else is_private
        self.needs_driver_switch = False
        """It has ended because its own job is not of the kind that it took it for."""
        self._choice = choice
        self._job = None if choice is None else choice.job
        if choice is not None and choice.lacks:
            self._state = replace(self._state, follows=False)
        self._search = settings.broker_search(settings.node)
        self._owner = own_directory(settings.directory)
        close_state(*private_entries(settings))
        prepare_vehicle(settings.directory, settings.job, PAGE_BYTES)
        self._settings = settings
        self._has_failed = False
        self._mailbox: Mailbox[Input] = host.new_mailbox()
        self._log = get_logger(node=settings.node)
        self._trainer = TrainerSupervisor(trainers, self._mailbox.put, self._log, host.monotonic)
        ledger = BudgetLedger(settings.directory, settings.limits, self._log)
        table = SignalTable(settings.signals_seconds_max)
        self._permissions = Permissions(
            settings.train_when,
            settings.send_when,
            table,
            ledger,
            LinkType(clock=host.monotonic),
            install_when=settings.install_when,
            job_signals=settings.job_rule_signals if settings.is_pinned else ("*",),
        )
        bases = PackageFiles(settings.directory)
        self._downloads = Downloads(
            settings.directory / "files", self._log, own_files=lambda: bases.find().values()
        )
        self._gate, self._admission = (
            PackageGate(settings, self._downloads, ledger),
            PackageDecision(),
        )
        self._releases = Releases(settings, self._downloads, self._run_on_disk, self._log)
        self._state_signer = StateSigner(settings.node)
        if choice is None:  # A choice stores the assignment itself, and outlives this agent.
            self._assignment = StoredAssignment(settings, self._log)
        takes_code = bool(choice and settings.fleet_key and not choice.owner_settings.task)
        self._inventory = OwnInventory(settings.node, is_shared=takes_code and not self.is_private)
        self._listed: ListedShards | None = None
        if settings.follows_shard_list:
            self._listed = ListedShards(settings, self._run_on_disk, self._log, self._refuse_older)
            self._state = replace(self._state, cell=self._listed.roaming.cell)
        self._applicant = Applicant()
        self._table = table
        self._job_rules: tuple[tuple[str, ...], tuple[str, ...]] = ((), ())
        owners = settings if choice is None else choice.owner_settings
        self._recording = RecordOrders(owners, self._log, host)
        self._source = source_of(settings, self._hear)
        self._has_news = False
        """Whether signals have changed a decision since the last check."""
        self._is_late = False
        """Whether the source was late at the last check."""
        self._published = publish_settings(owners, self._log)
        self._used_broker = UsedBroker(settings, self._log)
        self._check_at = 0.0
        self._lost_at: float | None = None
        """Since when there is no link."""
        self._joins_since = (math.inf, 0)
        """When the link began to stand, and how many bytes had come by then. Any time in which the
        vehicle awaits no aggregator postpones it."""
        self._judged_at = 0.0
        self._bytes_counted = 0
        self._seconds_counted = 0.0
        """Processor time of trainers that the budgets know of."""

    def run(self) -> int:
        """Work until stopped; return the exit code.

        Raises:
            TrainError: there is no such task, or its only trainer has failed.
        """
        if self._takes_signals:
            self._mailbox.stop_on_signals()
        self._start()
        try:
            self._serve()
        except TrainError:
            self._has_failed = True
            raise
        finally:
            self._end()
        return 0

    def stop(self) -> None:
        """Ask the agent to end; a signal's handler may call it."""
        self._mailbox.stop()

    def _start(self) -> None:
        """Connect; the trainer, which is slower, comes later."""
        settings = self._settings
        settings.job_directory.mkdir(parents=True, exist_ok=True)
        store = Store(settings.job_directory / FILE, page_bytes=PAGE_BYTES, log_bytes=LOG_BYTES)
        report_damage(store, self._log)
        self._recording.start(settings.job)
        self._link = VehicleLink(
            lambda put, listens: self._connect(self._driver.uplink, put, listens=listens),
            self._mailbox.put,
        )
        build = self._private_driver if self.is_private else self._plain_driver
        self._driver: Driver = build(store)
        self._downloads.store = store
        self._answering = AnsweringProcess(settings, self._mailbox.put)
        keys = self._driver.uplink.sign, self._driver.uplink.check
        owners = settings if self._choice is None else self._choice.owner_settings
        self._evaluations = QueryEvaluations(owners, self._downloads)
        start = self._answering.start
        self._questions = Queries(settings, start, keys, self._log, self._evaluations)
        self._trainer.driver = self._driver
        self._driver.on_order = self._take_order
        self._state_signer.sign = self._driver.uplink.signer
        self._driver.await_trainer()
        self._driver.recover(self._host.monotonic(), self._host.new_writer(self._mailbox.put))
        self._show_broker()
        self._renewer = settings.renewer(is_early=settings.depot is not None)
        self._renewal = LinkRenewal(self._renewer, self._log)
        if self._renewer is not None:
            self._renewer.start()
        self._log.info("agent_started", tier=settings.tier, is_private=self.is_private)

    def _uplink[U: Uplink](self, kind: type[U], state: NodeState, **more: Any) -> U:
        settings = self._settings
        return kind(
            state,
            TIERS[settings.tier],
            follows_link=settings.follow_link and not settings.limit_link,
            keeps_to_tier=settings.limit_link or not settings.follow_link,
            sign=self._signer(),
            is_assigned=bool(self._choice or settings.fleet_key or settings.record_signals),
            check=settings.verifier(),
            **more,
        )

    def _signer(self) -> Sign | None:
        """Return what signs without ever blocking this thread."""
        sign = self._settings.signer()
        if sign is None or not is_in_tpm(self._settings.tls_key_file):
            return sign
        from hetertrain_vehicle.link.background_signer import BackgroundSigner

        return BackgroundSigner(sign, self._log).sign

    def _plain_driver(self, store: Store) -> VehicleDriver:
        settings = self._settings
        if settings.plain_refusal:
            raise SettingsError(f"the vehicle refuses {settings.job}: {settings.plain_refusal}")
        outbox = Outbox(store, self._host.first_number())
        worker = Worker(
            node=settings.node,
            policy=SYNC_PRESETS["sap"],
            tier=TIERS[settings.tier],
            examples=0,
            layout="",
            next_seq=outbox.next_seq,
            local=LocalModel(new_memory),
            classes=ClassShare(is_allowed=settings.share_classes),
        )
        uplink = self._uplink(
            Uplink,
            replace(self._state, recording=self._recording.poll()),  # For the last will.
            evaluation=EvaluationClient(new_memory),
            log_share=LogShare(last_lines if settings.share_log else None),
        )
        code = None if self._choice is None or self._choice.owner_settings.task else self._job
        return VehicleDriver(worker, uplink, outbox, self._link, self._trainer, self._log, code)

    def _private_driver(self, store: Store) -> Driver:
        # Late: a plain agent stays without the privacy mechanism.
        from hetertrain_vehicle.private.driver import PrivateDriver
        from hetertrain_vehicle.private.uplink import PrivateUplink

        state = restate(replace(self._state, follows=False, active=0), is_private=True)
        return PrivateDriver(
            self._uplink(PrivateUplink, state),
            store,
            self._settings.privacy_budget(),
            self._link,
            self._trainer,
            self._log,
            first_seq=self._host.first_number(),
            plain_refusal=self._settings.plain_refusal,
            hides_timing=self._settings.is_pinned,
            new_memory=new_memory,
        )

    def _connect(
        self, uplink: Uplink, put: Callable[[mqtt.Event], None], *, listens: bool
    ) -> mqtt.Connection:
        """Make a connection to the broker of the cell that the vehicle is in."""
        endpoint, search = self._broker_of(uplink.state.cell)
        whole = (*uplink.subscriptions, *self._link.more_subscriptions)
        rate = TIERS[self._settings.tier].rate_bits_per_second
        connection = self._host.new_connection(
            endpoint,
            uplink.quiet_subscriptions if listens else whole,
            put,
            # The farewell stands, which says why the link is closed.
            will=None if listens else uplink.will,
            claim=instance_guard(uplink),
            bits_per_second=rate if self._settings.limit_link else None,
        )
        if search is not None:
            connection.search, search.may_ask = search, not listens
        return connection

    def _broker_of(self, cell: str) -> tuple[Endpoint, BrokerSearch | None]:
        """Return a cell's broker, and the search for it if it is one that may move."""
        if self._listed is not None and (address := self._listed.address_of(cell)):
            return self._settings.shard_endpoint(address), None
        is_named = self._settings.depot is not None or cell in self._settings.cells
        return self._settings.endpoint_in(cell), None if is_named else self._search

    def _show_broker(self) -> None:
        """Tell the doctor. The search has stored the address at which it found a moved broker."""
        cell = self._driver.uplink.state.cell
        with suppress(SettingsError):  # The next connection reports a file that cannot be read.
            self._used_broker.show(cell, self._broker_of(cell)[0])

    def _serve(self) -> None:
        self._check(self._host.monotonic())
        has_checked = False
        while True:
            fetches_at = self._downloads.wakes_at(self._driver.uplink)
            wakes_at = min(
                self._driver.wakes_at, self._trainer.wakes_at, self._check_at, fetches_at
            )
            # What a check has decided waits for no event, whose time might then show the data.
            event = None if has_checked else self._mailbox.take(wakes_at)
            now = self._host.monotonic()
            if isinstance(event, Stop):
                if self._settings.is_pinned:  # First, or its time would show how the trainer ends.
                    self._link.close(self._driver.uplink.will)
                self._hear_out_trainer(now + LAST_REPORT_SECONDS)
                return
            if event is not None:
                self._take(event, now)
            if self._choice is None and self._driver.needs_driver_switch:
                self.needs_driver_switch = True
                note_privacy(self._settings, self._log, is_private=not self.is_private)
                return
            if self._choice is not None:
                if self._choice.job != self._job:
                    self._leave_job(now)
                    return
                self._driver.await_code(not self._choice.lacks, now)
            self._fetch(now)
            has_checked = not has_checked and self._needs_check(now)
            if has_checked:
                self._check(now)
            self._verify_code(now)
            self._trainer.tick(now)
            self._driver.tick(now)

    def _needs_check(self, now: float) -> bool:
        uncounted = self._link.bytes_up + self._link.bytes_down - self._bytes_counted
        has_traffic = uncounted >= CHECK_BYTES and bool(self._settings.megabytes_per_month)
        return now >= self._check_at or self._has_news or has_traffic

    def _verify_code(self, now: float) -> None:
        """Let no trainer start on damaged code, and report damage in the heartbeat."""
        choice = self._choice
        if choice is None:
            return
        if self._trainer.is_due(now):
            choice.verify()
            self._driver.await_code(choice.job == self._job and not choice.lacks, now)
        if damage := choice.take_damage():
            self._driver.trainer_failed(damage, now)

    def _hear(self, heard: SignalsHeard) -> None:
        """Take signals in their source's thread, which never waits for ours."""
        has_news = self._permissions.hear(heard, self._host.monotonic())
        self._releases.signal_check.on_signals(heard)
        self._recording.on_signals(heard)
        if has_news:
            self._has_news = True
            self._mailbox.wake()

    def _take_order(self, order: Assignment) -> None:
        stored = self._choice or self._assignment
        if not stored.take(order, self._run_on_disk):
            self._refuse_older(stored.order)
            return
        self._recording.on_order(order, self._run_on_disk)
        if self._settings.fleet_key is not None:
            self._releases.take(order)

    def _refuse_older(self, held: Numbered) -> None:
        self._driver.upstream.refuse_older(held)

    def _run_on_disk(
        self, do: Callable[[], None], then: Callable[[float], None] | None = None
    ) -> None:
        self._driver.store.write_file(do, self._host.monotonic(), then)

    def _fetch(self, now: float) -> None:
        """Fetch the files that are lacking, the task's code first, and install that."""
        code = "" if self._choice is None else self._choice.lacks
        own = [code] if code else []
        self._link.received.files = files = {
            **dict.fromkeys(own, DownloadCause.PACKAGE),
            **dict.fromkeys(self._releases.lacks, DownloadCause.RELEASE),
            **dict.fromkeys(self._evaluations.lacks, DownloadCause.EVALUATION),
        }
        self._downloads.want(list(files))
        packages = [*own, *self._evaluations.packages]
        network = self._permissions.network(now) if packages else ""
        self._admission = self._gate.admit(packages, network, now).get(code, PackageDecision())
        if self._choice is not None and code:
            if self._admission.missing:
                self._choice.await_libraries(self._admission.missing)
            elif not self._admission.held_by and (file := self._downloads.find(code)):
                self._choice.install(file)
        self._link.publish(self._downloads.tick(self._driver.uplink, now))

    def _take(self, event: Input, now: float) -> None:
        if self._needs_check(now):  # After a stall, the last permission may be void.
            self._check(now)
        match event:
            case Said():
                self._trainer.take(event, now)
            case Linked() if not self._mailbox.is_stopping:  # Senders repeat what matters.
                self._take_link(event, now)
            case Done():
                self._driver.written(event, now)
            case Answered():
                self._link.publish(self._questions.finish(event))
                self._driver.read_balance(now)

    def _take_link(self, linked: Linked, now: float) -> None:
        event = self._link.hear(linked)
        if event is None or self._renewal.take(event):
            return
        if isinstance(event, mqtt.Received) and self._take_apart(event.frame, now):
            return
        if self._listed is not None and self._listed.take(event, self._driver.uplink, now):
            self._check_at = now
            return
        self._link.publish(self._applicant.take(event, self._driver.uplink.state, now))
        match event:
            case mqtt.Connected():
                self._lost_at = None
                self._joins_since = now, self._link.bytes_down
                self._show_broker()
            case mqtt.Disconnected():
                self._lost_at = now if self._lost_at is None else self._lost_at
        self._driver.handle(event, now)
        uplink, listed = self._driver.uplink, self._listed
        self._link.return_within(listed.return_seconds(uplink) if listed else uplink.return_seconds)
        if self._settings.follow_job_rules and self._driver.job_rules != self._job_rules:
            self._job_rules = self._driver.job_rules
            try:
                self._permissions.take_job_rules(*self._job_rules)
            except ValueError as error:
                self._log.error("job_rules_refused", error=str(error))
            self._check_at = now

    def _take_apart(self, frame: bytes, now: float) -> bool:
        """Take a request, a question or a piece of a file; False: the frame is for the job."""
        if carries(frame, InventoryRequest):
            self._link.publish(self._inventory.answer(now))
            return True
        replies = self._questions.take(frame, may_send=self._link.is_open)
        if replies is None:
            return self._downloads.take(frame, now)
        self._link.publish(replies)
        return True

    def _check(self, now: float) -> None:
        """See what the vehicle may do now, and which cell it is in."""
        self._check_at, self._has_news = now + CHECK_SECONDS, False
        permissions, ledger = self._permissions, self._permissions.ledger
        wall = self._host.local_now()  # months and times of day are the owner's
        recording = self._recording.poll()
        self._want_signals(now)
        num_bytes = self._link.bytes_up + self._link.bytes_down
        network = permissions.network(now)
        ledger.count_bytes(network, num_bytes - self._bytes_counted, wall)
        self._bytes_counted = num_bytes
        self._count_processor(wall)
        is_late = self._judge_source()
        permission = permissions.judge(network, now, wall, self._transfers(), is_late=is_late)
        is_shared = self._settings.share_position
        self._driver.circumstances = Circumstances(
            budgets=ledger.shown(),
            month_bytes=ledger.month_bytes,
            processor_seconds_left=ledger.processor_seconds_left,
            rss_mib=resident_mib(),
            position=coarse_position(self._table.known(now, POSITION)) if is_shared else None,
            room_bytes=ledger.room_bytes(now),
            # A pinned vehicle does not say which of its owner's budgets holds it.
            package_held_by="" if self._settings.is_pinned else self._admission.held_by,
            refused_jobs={} if self._choice is None else self._choice.refused,
            releases=self._state_signer.signed(
                self._releases.look(permission.install, now), time.time(), now
            ),
            refused_rule=permissions.refused_rule,
            recording=recording,
            spans=self._recording.spans(),
            received=self._link.received,
            inventory=self._inventory.poll(now),
        )
        self._permit(permission.train, now)
        self._use_link(permission, self._wanted_cell(now), now)
        self._link.publish(self._renewal.tick(self._driver.uplink.state, now))
        self._evaluate(now, may_evaluate=self._link.is_open and not permission.train)
        self._driver.notice(now)
        ledger.save(now, self._driver.store)
        if self._choice is not None:
            self._gate.make_room(now)
            self._check_scratch(self._choice, now)
            if self._choice.job == self._job and self._driver.refusal:
                self._choice.pass_over(self._driver.refusal)
            elif self._choice.job == self._job and self._never_has_data():
                self._choice.pass_over(NOT_RECORDED)
            self._choice.poll(now)
        # On a starved computer a check can outlast its period, and events need their share.
        self._check_at = max(self._check_at, self._host.monotonic() + CHECK_SECONDS / 2)

    def _judge_source(self) -> bool:
        """Tell whether the source of signals is late, and log when it becomes so."""
        seconds = 0.0 if self._source is None else self._source.late_seconds
        if seconds and not self._is_late:
            advice = "rules on signals are unmet meanwhile: give the agent more processor time"
            self._log.warning("signals_late", seconds=round(seconds, 1), advice=advice)
        self._is_late = bool(seconds)
        return self._is_late

    def _never_has_data(self) -> bool:
        """Tell whether the job waits for recordings that the owner forbids. Private: untold."""
        is_forbidden = self._settings.job in self._recording.refusals
        return is_forbidden and self._trainer.lacks_data and not self.is_private

    def _want_signals(self, now: float) -> None:
        if self._source is not None:
            position = POSITION if self._settings.share_position else frozenset()
            inputs = self._releases.poll_signals(self._table, self._recording.names, now)
            names, rates = self._permissions.names | position | inputs, self._recording.rates
            self._source.want(names, poll_seconds(rates), rates)

    def _permit(self, refusal: str, now: float) -> None:
        """Also wait for the job's recordings. In a private job that must not show."""
        settings = self._settings
        lacks_data = settings.task is not None and self._recording.lacks_data(settings.job)
        self._trainer.lacks_data = lacks_data
        self._driver.permit(refusal or (AWAITED if lacks_data and not self.is_private else ""), now)

    def _evaluate(self, now: float, *, may_evaluate: bool) -> None:
        """Begin a private evaluation that is ready, or end one that the owner's rules forbid."""
        if self._questions.is_evaluating and not may_evaluate:
            self._answering.interrupt()
        self._link.publish(self._questions.poll(now, may_evaluate=may_evaluate))

    def _check_scratch(self, choice: JobChoice, now: float) -> None:
        """Stop a task that fills the disk. What it writes depends on the data, so a pinned vehicle
        stays in the job, and reports zeros.
        """
        if not self._settings.is_pinned:
            choice.check_scratch()
        elif reason := choice.clear_scratch(self._permissions.ledger.room_bytes(now)):
            self._trainer.retire(reason, now)

    def _transfers(self) -> Transfers:
        uplink = self._driver.uplink
        return Transfers(
            num_updates=self._driver.num_updates,
            update_bytes=uplink.offered_bytes,
            model_bytes=uplink.model_bytes,
            awaited_bytes=uplink.awaited_bytes,
        )

    def _count_processor(self, wall: datetime) -> None:
        """Count what trainers took since the last time."""
        settings, shown = self._settings, self._driver.shown_cpu_seconds
        cores = settings.trainer_cpu_share or settings.trainer_threads
        used = self._trainer.cpu_seconds if shown is None else cores * shown
        used += settings.trainer_threads * self._questions.evaluated_seconds
        seconds = max(self._seconds_counted, used)
        self._permissions.ledger.count_processor(seconds - self._seconds_counted, wall)
        self._seconds_counted = seconds

    def _wanted_cell(self, now: float) -> str:
        """Return the cell that signals name, the one that follows from the control plane's list,
        or the next where there has been no link for long; else the present one.
        """
        if self._settings.depot is not None:
            return self._state.cell
        named, known = self._permissions.cell(now), self._settings.cells
        if named and (named in known if known else topics.is_name(named)):
            self._follow_list(None, named)
            return self._unless_idle(named, now)
        if self._link.is_connecting(now):
            return self._driver.uplink.state.cell
        if self._listed is not None:
            driver = self._driver
            is_open = self._link.is_open and not self._applicant.is_patient(now)
            cell = self._listed.wanted(driver.uplink, now, is_open=is_open, rests=driver.rests)
            self._follow_list(self._listed, cell)
            return cell
        if self._choice is not None and self._is_alone(now):
            return topics.CLOUD_CELL
        present, cells = self._driver.uplink.state.cell, list(known)
        if self._lost_at is None or now < self._lost_at + self._settings.cell_patience_seconds:
            return present
        place = cells.index(present) + 1 if present in cells else 0
        return self._unless_idle(cells[place % len(cells)], now) if cells else present

    def _unless_idle(self, cell: str, now: float) -> str:
        """Return ``cell``, or the present one if the job's budget postpones the move."""
        may_move = self._driver.may_move(now) or self._downloads.is_fetching
        return cell if may_move else self._driver.uplink.state.cell

    def _follow_list(self, listed: ListedShards | None, cell: str) -> None:
        """Listen to what the list of cells needs; None: the owner's signal decides from now on."""
        self._listed, uplink = listed, self._driver.uplink
        wanted = () if listed is None else listed.roaming.subscriptions
        if wanted != self._link.more_subscriptions:
            self._link.more_subscriptions = wanted
            if cell == uplink.state.cell:
                self._link.resubscribe(uplink.subscriptions)

    def _is_alone(self, now: float) -> bool:
        """Tell whether nobody in the present cell has a model of the job, which the control plane
        has chosen: a gateway works on one job only.
        """
        since, num_bytes = self._joins_since
        judged_at, self._judged_at = self._judged_at, now
        # Such as for days before the job starts.
        if not self._driver.awaits_aggregator or self._applicant.is_patient(now):
            self._joins_since = since + max(0.0, now - max(judged_at, since)), num_bytes
            return False
        is_late = now > since + ALONE_PATIENCES * self._settings.cell_patience_seconds
        return is_late and self._link.bytes_down < num_bytes + MODEL_BEGINS_BYTES

    def _use_link(self, permission: Permission, cell: str, now: float) -> None:
        """Be connected in this cell, or not at all where there is a reason against it."""
        uplink, refusal = self._driver.uplink, permission.send
        has_moved = self._listed is not None and self._listed.take_move()
        moves = cell != uplink.state.cell or has_moved  # A cell may have another address.
        ends = bool(refusal) or moves or self._applicant.is_admitted
        if ends:
            self._applicant = Applicant()
        elif uplink.is_connected:
            self._link.publish(self._applicant.tick(uplink.state, now))
        if self._link.is_open and ends:
            reason = refusal or Coded.of(Code.SWITCHING, f"switching to cell {cell}")
            self._log.info("link_closed", reason=reason)
            self._link.close(uplink.farewell("link_closed", reason))
            self._driver.handle(mqtt.Disconnected(reason), now)
            self._lost_at = None  # It was not lost.
            if self._listed is not None:
                self._listed.roaming.disconnected()
        if moves:
            self._driver.move(cell, now)
        if refusal:
            self._link.rest(now, may_listen=permission.is_jobs_alone)
        elif not self._link.is_open and self._link.may_open(now):
            self._lost_at = now
            self._link.open()

    def _leave_job(self, now: float) -> None:
        """End the trainer for another job. A pinned vehicle always takes the same time for that:
        the cloud could reassign it during a turn, and learn for free whether it still trained.
        """
        self._hear_out_trainer(now + LAST_REPORT_SECONDS)
        if self._settings.is_pinned:
            self._trainer.stop()
            self._host.sleep(max(0.0, now + PINNED_LEAVE_SECONDS - self._host.monotonic()))

    def _hear_out_trainer(self, until: float) -> None:
        """Have the trainer end, and take what it reports of its last steps."""
        may_report = self._trainer.ask_to_end()
        while may_report and (now := self._host.monotonic()) < until:
            match self._mailbox.take(until):
                case Said() as said:
                    may_report = self._trainer.take_last(said, now)
                case Stop():
                    return

    def _end(self) -> None:
        """End all; the trainer whatever happens, since this process cannot end before it."""
        try:
            self._close()
        finally:
            self._trainer.stop()
        self._count_processor(self._host.local_now())
        self._permissions.ledger.save(math.inf)
        self._published.close()
        self._used_broker.close()
        self._owner.close()
        self._log.info("agent_stopped", updates=self._driver.num_updates)

    def _close(self) -> None:
        self._mailbox.close()
        self._answering.stop()
        if self._source is not None:
            self._source.stop()
        self._recording.stop()
        if self._renewer is not None:
            self._renewer.stop()
        uplink = self._driver.uplink
        farewell = uplink.will
        if self._choice is not None and self._choice.job != self._job:
            job = self._choice.job
            where = "no job" if job is None else job.job
            farewell = uplink.farewell(
                "link_closed", Coded.of(Code.SWITCHING, f"switching to {where}")
            )
        elif self.needs_driver_switch:
            farewell = uplink.farewell(
                "link_closed", Coded.of(Code.SWITCHING, "a restart, for another kind of job")
            )
        elif self._has_failed:
            farewell = uplink.farewell("train_failed", uplink.state.failure)
        self._link.close(farewell)
        self._driver.keep_progress(self._host.monotonic())
        self._releases.close()
        self._driver.close(self._host.monotonic())
        self._trainer.close()
