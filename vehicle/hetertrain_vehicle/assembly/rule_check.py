"""Counts what an agent has used against its owner's budgets, and judges what it may do now."""

import math
from datetime import datetime

from hetertrain._data.live.table import POSITION, coarse_position
from hetertrain_core.link.service import resident_mib
from hetertrain_vehicle.assembly.context import AgentContext
from hetertrain_vehicle.assembly.parts import Parts
from hetertrain_vehicle.link.link import VehicleLink
from hetertrain_vehicle.rules.allowance import Transfers
from hetertrain_vehicle.rules.permission import Circumstances, Permission

CHECK_BYTES = 1 << 16
"""So much traffic makes a check due: a fast link could use up a reserve within a second."""


class RuleCheck:
    """Feeds the context's ``Permissions`` and their ledger. The agent's thread owns it."""

    def __init__(self, context: AgentContext, link: VehicleLink, parts: Parts) -> None:
        self._context, self._link, self._parts = context, link, parts
        self._permissions, self._ledger = context.permissions, context.permissions.ledger
        self._log = context.log
        self._job_rules: tuple[tuple[str, ...], tuple[str, ...]] = ((), ())
        self._bytes_counted = 0
        self._seconds_counted = 0.0
        """Processor time that the budgets know of."""

    @property
    def is_outdated(self) -> bool:
        """Whether signals or traffic may have changed the last judgement."""
        uncounted = self._link.bytes_up + self._link.bytes_down - self._bytes_counted
        has_traffic = uncounted >= CHECK_BYTES and bool(self._context.settings.megabytes_per_month)
        return self._parts.signals.has_news or has_traffic

    def follow_job_rules(self) -> bool:
        """Take the job's rules from the driver, if the owner allows; tell whether they are new."""
        context = self._context
        if not context.settings.follow_job_rules or context.driver.job_rules == self._job_rules:
            return False
        self._job_rules = context.driver.job_rules
        try:
            self._permissions.take_job_rules(*self._job_rules)
        except ValueError as error:
            self._log.error("job_rules_refused", error=str(error))
        return True

    def judge(self, now: float) -> Permission:
        """Count what was used since the last call, and return what the vehicle may do now."""
        signals = self._parts.signals
        signals.has_news = False
        wall = self._context.host.local_now()  # months and times of day are the owner's
        signals.subscribe(now)
        num_bytes = self._link.bytes_up + self._link.bytes_down
        network = self._permissions.network(now)
        self._ledger.count_bytes(network, num_bytes - self._bytes_counted, wall)
        self._bytes_counted = num_bytes
        self._count_processor(wall)
        is_late = signals.judge_lateness()
        return self._permissions.judge(network, now, wall, self._transfers(), is_late=is_late)

    def circumstances(self, now: float) -> Circumstances:
        """Return what the heartbeat says of the budgets, the rules and the machine."""
        ledger, table = self._ledger, self._context.table
        is_shared = self._context.settings.share_position
        return Circumstances(
            budgets=ledger.shown(),
            month_bytes=ledger.month_bytes,
            processor_seconds_left=ledger.processor_seconds_left,
            rss_mib=resident_mib(),
            position=coarse_position(table.known(now, POSITION)) if is_shared else None,
            room_bytes=ledger.room_bytes(now),
            refused_rule=self._permissions.refused_rule,
            received=self._link.received,
        )

    def close(self) -> None:
        """Count the last processor time, and save the ledger. The trainer has ended."""
        self._count_processor(self._context.host.local_now())
        self._ledger.save(math.inf)

    def _transfers(self) -> Transfers:
        driver = self._context.driver
        return Transfers(
            num_updates=driver.num_updates,
            update_bytes=driver.uplink.offered_bytes,
            model_bytes=driver.uplink.model_bytes,
            awaited_bytes=driver.uplink.awaited_bytes,
        )

    def _count_processor(self, wall: datetime) -> None:
        """Count what trainers and parts took since the last time."""
        settings, shown = self._context.settings, self._context.driver.shown_cpu_seconds
        cores = settings.trainer_cpu_share or settings.trainer_threads
        used = self._context.trainer.cpu_seconds if shown is None else cores * shown
        used += sum(part.processor_seconds for part in self._parts.all)
        seconds = max(self._seconds_counted, used)
        self._ledger.count_processor(seconds - self._seconds_counted, wall)
        self._seconds_counted = seconds
