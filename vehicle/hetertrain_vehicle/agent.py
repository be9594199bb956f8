"""The in-vehicle agent: the loop around a vehicle's driver, its trainer, its link and its parts.

One thread takes events from one mailbox: frames from the broker, reports from the trainer, the
clock. It never trains and never imports torch. Each duty beside training is a ``Part``, and
``assembly.parts`` lists them.
"""

from dataclasses import replace

from hetertrain_core.base.errors import TrainError
from hetertrain_core.base.reasons import Code, Coded
from hetertrain_core.link.host import REAL_HOST, Host
from hetertrain_core.link.service import Stop, report_damage
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.rules.recording import AWAITED
from hetertrain_core.storage.database import own_directory
from hetertrain_core.storage.modes import close_state
from hetertrain_core.storage.store import FILE, Store
from hetertrain_core.storage.upgrade import prepare_vehicle
from hetertrain_core.storage.writer import Done
from hetertrain_vehicle.assembly.connector import Connector
from hetertrain_vehicle.assembly.context import AgentContext
from hetertrain_vehicle.assembly.drivers import plain_driver, private_driver
from hetertrain_vehicle.assembly.parts import Parts
from hetertrain_vehicle.assembly.rule_check import RuleCheck
from hetertrain_vehicle.driver.interface import Driver
from hetertrain_vehicle.link.link import Linked
from hetertrain_vehicle.own_entries import private_entries
from hetertrain_vehicle.private.kind import note_privacy, works_privately
from hetertrain_vehicle.recording.first_days import FIRST_DAYS
from hetertrain_vehicle.releases.assignment import JobChoice
from hetertrain_vehicle.running_settings import publish_settings
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process.trainer_supervisor import Said, TrainerSource

LAST_REPORT_SECONDS = 2.0
"""How long an agent that is to end waits for what its trainer still reports."""
PINNED_LEAVE_SECONDS = LAST_REPORT_SECONDS + 1.0
LOG_BYTES = 1 << 20
"""Of the store's log: a vehicle's disk may be small."""
PAGE_BYTES = 1 << 13
"""Of the store: each commit writes whole pages to the flash, and most commits are small."""
CHECK_SECONDS = 1.0
"""How often rules and budgets are looked at when no signal has changed."""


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
        self._takes_signals = takes_signals and choice is None
        state = settings.state()
        self.is_private = works_privately(settings, choice) if is_private is None else is_private
        self.needs_driver_switch = False
        """It has ended because its own job is not of the kind that it took it for."""
        if choice is not None and choice.lacks:
            state = replace(state, follows=False)
        search = settings.broker_search(settings.node)
        self._owner = own_directory(settings.directory)
        close_state(*private_entries(settings))
        prepare_vehicle(settings.directory, settings.job, PAGE_BYTES)
        context = AgentContext(settings, trainers, choice, host, is_private=self.is_private)
        self._context, self._host, self._trainer = context, host, context.trainer
        self._connector = Connector(context, state.cell, search)
        self._first_state = replace(state, cell=self._connector.first_cell)
        self._link = self._connector.link
        self._parts = Parts(context, self._link)
        self._rules = RuleCheck(context, self._link, self._parts)
        self._published = publish_settings(context.owner_settings, context.log)
        self._check_at = 0.0
        self._has_failed = False

    def run(self) -> int:
        """Work until stopped; return the exit code.

        Raises:
            TrainError: there is no such task, or its only trainer has failed.
        """
        if self._takes_signals:
            self._context.mailbox.stop_on_signals()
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
        self._context.mailbox.stop()

    @property
    def _driver(self) -> Driver:
        return self._context.driver

    def _start(self) -> None:
        """Recover the driver and start the parts; the trainer, which is slower, comes later."""
        context, settings = self._context, self._context.settings
        settings.job_directory.mkdir(parents=True, exist_ok=True)
        store = Store(settings.job_directory / FILE, page_bytes=PAGE_BYTES, log_bytes=LOG_BYTES)
        report_damage(store, context.log)
        self._parts.recording.start(settings.job)
        context.driver = self._trainer.driver = driver = self._build_driver(store)
        context.downloads.store = store
        driver.on_order = self._parts.on_order
        driver.await_trainer()
        driver.recover(self._host.monotonic(), self._host.new_writer(context.mailbox.put))
        self._connector.show_broker()
        for part in self._parts.all:
            part.attach(driver.uplink)
        context.log.info("agent_started", tier=settings.tier, is_private=self.is_private)

    def _build_driver(self, store: Store) -> Driver:
        if self.is_private:
            return private_driver(self._context, self._first_state, store, self._link)
        recording = self._parts.recording.poll()  # For the last will.
        state = replace(self._first_state, recording=recording)
        return plain_driver(self._context, state, store, self._link)

    def _serve(self) -> None:
        context, job = self._context, self._parts.job
        self._check(self._host.monotonic())
        has_checked = False
        while True:
            # What a check has decided waits for no event, whose time might then show the data.
            event = None if has_checked else context.mailbox.take(self._wakes_at())
            now = self._host.monotonic()
            if isinstance(event, Stop):
                self._leave_for_good(now)
                return
            if event is not None:
                self._take(event, now)
            if job is None and self._driver.needs_driver_switch:
                self.needs_driver_switch = True
                note_privacy(context.settings, context.log, is_private=not self.is_private)
                return
            if job is not None and job.has_changed:
                self._leave_job(now)
                return
            for part in self._parts.all:
                self._link.publish(part.tick(now))
            has_checked = not has_checked and self._needs_check(now)
            if has_checked:
                self._check(now)
            if job is not None:
                job.verify_code(now)
            self._trainer.tick(now)
            self._driver.tick(now)

    def _wakes_at(self) -> float:
        parts = (part.wakes_at for part in self._parts.all)
        return min(self._driver.wakes_at, self._trainer.wakes_at, self._check_at, *parts)

    def _take(self, event: object, now: float) -> None:
        if self._needs_check(now):  # After a stall, the last permission may be void.
            self._check(now)
        match event:
            case Said():
                self._trainer.take(event, now)
            case Linked():
                if not self._context.mailbox.is_stopping:  # Senders repeat what matters.
                    self._take_link(event, now)
            case Done():
                self._driver.written(event, now)
            case _:
                self._parts.handle(event, now)

    def _take_link(self, linked: Linked, now: float) -> None:
        """Give an event to the parts, the connector and the driver, until one keeps it."""
        event = self._link.hear(linked)
        if event is None or self._parts.handle(event, now):
            return
        is_about_cells = self._connector.handle(event, now)
        if is_about_cells or self._rules.follow_job_rules():
            self._check_at = now

    def _needs_check(self, now: float) -> bool:
        return now >= self._check_at or self._rules.is_outdated

    def _check(self, now: float) -> None:
        """See what the vehicle may do now, and have the trainer, the link and the parts follow."""
        self._check_at = now + CHECK_SECONDS
        permission = self._rules.judge(now)
        circumstances = self._rules.circumstances(now)
        for part in self._parts.all:
            circumstances = part.report(circumstances, permission, now)
        self._driver.circumstances = circumstances
        self._permit(permission.train, now)
        self._connector.follow(permission, now)
        for part in self._parts.all:
            self._link.publish(part.check(permission, now))
        self._driver.notice(now)
        self._context.permissions.ledger.save(now, self._driver.store)
        if self._parts.job is not None:
            self._parts.job.review(now)
        # On a starved computer a check can outlast its period, and events need their share.
        self._check_at = max(self._check_at, self._host.monotonic() + CHECK_SECONDS / 2)

    def _permit(self, refusal: str, now: float) -> None:
        """Also wait for the job's recordings. A private job waits for a fixed time instead."""
        settings = self._context.settings
        if self._parts.recording.is_in_first_days(settings.job):
            refusal = FIRST_DAYS
        lacks_data = settings.task is not None and self._parts.recording.lacks_data(settings.job)
        self._trainer.lacks_data = lacks_data
        self._driver.permit(refusal or (AWAITED if lacks_data and not self.is_private else ""), now)

    def _leave_for_good(self, now: float) -> None:
        if self._context.settings.is_pinned:  # First, or its time would show how the trainer ends.
            self._link.close(self._driver.uplink.will)
        self._hear_out_trainer(now + LAST_REPORT_SECONDS)

    def _leave_job(self, now: float) -> None:
        """End the trainer for another job. A pinned vehicle always takes the same time for that:
        the cloud could reassign it during a turn, and learn for free whether it still trained.
        """
        self._hear_out_trainer(now + LAST_REPORT_SECONDS)
        if self._context.settings.is_pinned:
            self._trainer.stop()
            self._host.sleep(max(0.0, now + PINNED_LEAVE_SECONDS - self._host.monotonic()))

    def _hear_out_trainer(self, until: float) -> None:
        """Have the trainer end, and take what it reports of its last steps."""
        may_report = self._trainer.ask_to_end()
        while may_report and (now := self._host.monotonic()) < until:
            match self._context.mailbox.take(until):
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
        self._rules.close()
        self._published.close()
        self._connector.close()
        self._owner.close()
        self._context.log.info("agent_stopped", updates=self._driver.num_updates)

    def _close(self) -> None:
        self._context.mailbox.close()
        for part in reversed(self._parts.all):
            part.stop()
        self._link.close(self._farewell())
        self._driver.keep_progress(self._host.monotonic())
        for part in self._parts.all:
            part.close()
        self._driver.close(self._host.monotonic())
        self._trainer.close()

    def _farewell(self) -> Outgoing:
        """Return the last heartbeat, which says why the agent ends."""
        uplink, job = self._driver.uplink, self._parts.job
        if job is not None and job.has_changed:
            why = f"switching to {job.next_name}"
        elif self.needs_driver_switch:
            why = "a restart, for another kind of job"
        elif self._has_failed:
            return uplink.farewell("train_failed", uplink.state.failure)
        else:
            return uplink.will
        return uplink.farewell("link_closed", Coded.of(Code.SWITCHING, why))
