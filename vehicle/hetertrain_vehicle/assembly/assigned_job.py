"""Holds an agent to the job that its ``JobChoice`` had when the agent was made: has the job's code
fetched, installed and verified, and gives up a job that cannot be trained here.
"""

from collections.abc import Mapping
from dataclasses import replace

from hetertrain_core.base.reasons import opted_out
from hetertrain_core.link.uplink.received import DownloadCause
from hetertrain_vehicle.assembly.context import AgentContext
from hetertrain_vehicle.part import Frames, Part, WantedFile
from hetertrain_vehicle.recording.orders import RecordOrders
from hetertrain_vehicle.releases.assignment import JobChoice
from hetertrain_vehicle.releases.package_files import PackageFiles
from hetertrain_vehicle.releases.package_gate import PackageDecision
from hetertrain_vehicle.rules.permission import Circumstances, Permission

NOT_RECORDED = opted_out("it has no data, and its owner's record_signals lacks a signal")


class AssignedJob(Part):
    """The job that the control plane has named, or the wait for one."""

    def __init__(self, context: AgentContext, choice: JobChoice, recording: RecordOrders) -> None:
        self._context, self._choice, self._recording = context, choice, recording
        self._job = choice.job
        self._bases = PackageFiles(context.settings.directory)
        self._held_by = ""
        """The budget that keeps the vehicle from fetching the job's package."""

    @property
    def has_changed(self) -> bool:
        """Whether the choice now names another job, so that the agent must end."""
        return self._choice.job != self._job

    @property
    def next_name(self) -> str:
        """The job that the choice now names, for people."""
        return "no job" if self._choice.job is None else self._choice.job.job

    def tick(self, now: float) -> Frames:
        """Have the driver rest while the code is lacking."""
        self._context.driver.await_code(not self._choice.lacks, now)
        return ()

    def want_files(self) -> list[WantedFile]:
        """Return the job's package, while it is lacking."""
        code = self._choice.lacks
        return [WantedFile(code, DownloadCause.PACKAGE, is_package=True)] if code else []

    def install(self, decisions: Mapping[str, PackageDecision]) -> None:
        """Install the job's package if it has come, as the gate's ``decisions`` allow."""
        code = self._choice.lacks
        decision = decisions[code] if code else PackageDecision()
        self._held_by = decision.held_by
        if decision.missing:
            self._choice.await_libraries(decision.missing)
        elif code and not decision.held_by and (file := self._context.downloads.find(code)):
            self._choice.install(file)

    def verify_code(self, now: float) -> None:
        """Let no trainer start on damaged code, and report damage in the heartbeat."""
        choice, driver = self._choice, self._context.driver
        if self._context.trainer.is_due(now):
            choice.verify()
            driver.await_code(not self.has_changed and not choice.lacks, now)
        if damage := choice.take_damage():
            driver.trainer_failed(damage, now)

    def report(self, known: Circumstances, _permission: Permission, _now: float) -> Circumstances:
        """Add the jobs that the vehicle refuses, and what holds back the package."""
        # A pinned vehicle does not say which of its owner's budgets holds it.
        held_by = "" if self._context.settings.is_pinned else self._held_by
        return replace(known, package_held_by=held_by, refused_jobs=self._choice.refused)

    def review(self, now: float) -> None:
        """Keep the job within the disk budget, and pass it over if the vehicle can add nothing."""
        if self._context.permissions.ledger.room_bytes(now) < 0:
            self._bases.forget(self._bases.kept())  # Earlier packages must not stop training.
        self._check_scratch(now)
        if not self.has_changed and (reason := self._refusal()):
            self._choice.pass_over(reason)
        self._choice.poll(now)

    def _check_scratch(self, now: float) -> None:
        """Stop a task that fills the disk. What it writes depends on the data, so a pinned vehicle
        stays in the job, and reports zeros.
        """
        context = self._context
        if not context.settings.is_pinned:
            self._choice.check_scratch()
        elif reason := self._choice.clear_scratch(context.permissions.ledger.room_bytes(now)):
            context.trainer.retire(reason, now)

    def _refusal(self) -> str:
        """Say why the vehicle has nothing to add to the job; empty: it may have. A private job is
        not told that it waits for recordings that the owner forbids.
        """
        context = self._context
        is_forbidden = context.settings.job in self._recording.refusals
        never_has_data = is_forbidden and context.trainer.lacks_data and not context.is_private
        return context.driver.refusal or (NOT_RECORDED if never_has_data else "")
