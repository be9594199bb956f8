"""Which gateways a shard runs.

One serves the vehicles that have no job, and one each running job. A job that does not run has one
only while vehicles wait here for its start, or to count its backlog: nobody would take that, and a
process for each finished job would fill the shard's memory.
"""

import shutil
from collections.abc import Callable
from typing import Any

from hetertrain_core.base.logging import Logger
from hetertrain_core.identity.check_in import GATEWAYS_MAX, CellJob, GatewayFigures, Instructions
from hetertrain_core.identity.known_brokers import brokers_file
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.shards import CellPresence, gateway_name
from hetertrain_edge.shard.gateway_process import Run, ShardGateway
from hetertrain_edge.shard.settings import ShardSettings
from hetertrain_edge.shard_contract import EMPTY_FILE

STARTING_SECONDS = 30.0
IDLE_SECONDS = 60.0
"""A gateway of a job that does not run ends after so long without vehicles."""


class ShardGateways:
    """The cell's main thread owns it; ``settings_of`` returns a job's gateway's settings."""

    def __init__(
        self,
        settings: ShardSettings,
        settings_of: Callable[[str], dict[str, Any]],
        run: Run,
        log: Logger,
    ) -> None:
        self._settings, self._settings_of, self._run, self._log = settings, settings_of, run, log
        self._jobs: dict[str, CellJob] = {}
        self.processes: dict[str, ShardGateway] = {}
        """By job."""
        self._waiting: dict[str, GatewayFigures] = {}
        """The last figures of those that have ended with a backlog, by job."""

    @property
    def figures(self) -> list[GatewayFigures]:
        """How each is that runs, or has left a backlog."""
        running = (process.figures for process in self.processes.values())
        return [*running, *self._waiting.values()][: GATEWAYS_MAX + 1]

    @property
    def dormant(self) -> list[str]:
        """The jobs that have no gateway until a vehicle asks for one."""
        return [job for job in self._jobs if job not in self.processes]

    def take_check_in(self) -> bool:
        """Tell whether a gateway has asked for a check-in since the last call."""
        asking = [each for each in self.processes.values() if each.wants_check_in]
        for process in asking:
            process.wants_check_in = False
        return bool(asking)

    def are_up(self, now: float) -> bool:
        """Tell whether the gateways of all running jobs serve. One that takes long is not waited
        for: a broken job must not keep a cell from serving the others.
        """
        return topics.NO_JOB in self.processes and all(
            process.figures.is_up
            or (job != topics.NO_JOB and now > process.wanted_at + STARTING_SECONDS)
            for job, process in self.processes.items()
            if self._runs(job)
        )

    @property
    def have_forwarded(self) -> bool:
        """Whether all take no more updates, and hold none that an aggregator could take now."""
        return all(
            process.is_draining and not (self._runs(job) and process.figures.backlog_updates)
            for job, process in self.processes.items()
            if process.has_reported or self._may_have_backlog(job)
        )

    def backlogs(self) -> dict[str, int | None]:
        """Return how many updates stay on the volume, by job, once all have ended; None: its
        gateway could not count them.
        """
        counts = {each.job: each.backlog_updates for each in self.figures}
        return {job: counts.get(job) or None for job in self._jobs if self._may_have_backlog(job)}

    def kept(self) -> list[str]:
        """Say what stays on the volume; call it when all have ended."""
        found = []
        for job, count in self.backlogs().items():
            why = "" if self._runs(job) else ", which does not run"
            found.append(f"{count or 'an unknown number'} of job {job}{why}")
        return found

    def take(self, told: Instructions, now: float) -> None:
        """Follow the control plane's list of jobs."""
        self._jobs = {job.name: job for job in told.jobs}
        for job in self._jobs:
            if self._runs(job) or (job not in self._waiting and self._may_have_backlog(job)):
                self.want(job, now)

    def want(self, job: str, now: float) -> None:
        """Have a gateway for a job, once the control plane has sent its certificate."""
        if job not in self.processes and len(self.processes) <= GATEWAYS_MAX:
            self.processes[job] = ShardGateway(job, self._run, self._log, now)
            self._waiting.pop(job, None)

    def look(self, presence: CellPresence, now: float) -> None:
        """Start, restart and stop what is due."""
        for job, process in list(self.processes.items()):
            known = self._jobs.get(job)
            if self._settings.depot and self._runs(job):
                process.busy_at = now  # It must outlast its job, to fetch the order to stop.
            is_idle = not self._runs(job) and now > process.busy_at + IDLE_SECONDS
            is_counted = process.has_reported or not self._may_have_backlog(job)
            if known is None or (is_idle and is_counted):
                process.stop(now)
            elif known.certificate is not None:
                process.start(self._settings_of(job), now)
            process.poll(presence, now)
            if process.has_ended:
                del self.processes[job]
                if process.figures.backlog_updates:
                    self._waiting[job] = process.figures
        for job in self._waiting.keys() - self._jobs.keys():
            count = self._waiting.pop(job).backlog_updates
            self._log.warning("updates_orphaned", job=job, updates=count)
        self._delete_unknown()

    def stop(self, presence: CellPresence, now: float) -> bool:
        """Ask all to end; return whether they have."""
        for process in self.processes.values():
            process.stop(now)
            process.poll(presence, now)
        return all(process.has_ended for process in self.processes.values())

    def _runs(self, job: str) -> bool:
        return job in self._jobs and self._jobs[job].is_running

    def _may_have_backlog(self, job: str) -> bool:
        folder = self._settings.gateways_directory / gateway_name(self._settings.node, job)
        return job != topics.NO_JOB and folder.exists() and not (folder / EMPTY_FILE).exists()

    def _delete_unknown(self) -> None:
        """Delete the state of gateways whose job was deleted: nobody could take their backlog."""
        settings = self._settings
        known = {gateway_name(settings.node, job) for job in (*self._jobs, *self.processes)}
        for certificate in settings.certificate_of("*").parent.glob("*.crt"):
            folder = settings.gateways_directory / certificate.stem
            # A certificate without a folder may be a new one, which precedes its instructions.
            if folder.name not in known and folder.exists():
                shutil.rmtree(folder, ignore_errors=True)
                brokers_file(certificate).unlink(missing_ok=True)
                certificate.unlink(missing_ok=True)
                self._log.info("gateway_deleted", gateway=folder.name)
