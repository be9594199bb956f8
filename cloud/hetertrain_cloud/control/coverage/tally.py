"""A job's eligible vehicles, counted by their part in it, as the column ``job.tally`` has them."""

import re
from collections import defaultdict
from collections.abc import Mapping

from pydantic import Field

from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.schemas.coverage import NAMES_MAX, Cause
from hetertrain_cloud.schemas.fields import Body
from hetertrain_cloud.store.survivors import are_too_many
from hetertrain_core.base.text import first_of

CAUSES_MAX = 3
TRIED_SHARE_MIN = 0.2
"""Failures are set against at least this share of the vehicles that were heard. A task that fails
as it loads shows on all of them, although few may have had a turn, as on a plateau."""
_PARTICULARS = re.compile(r"(?<![\w.])/[^\s:,]+|\d+")
"""Absolute paths and numbers, which differ between vehicles with the same fault."""


class Tally(Body):
    """Each eligible vehicle is in at most one of the counts from ``trained`` to ``elsewhere``."""

    eligible: int = 0
    trained: int = 0
    ready: int = 0
    starting: int = Field(0, description="online, and yet to show whether they can train")
    failed: int = 0
    declined: int = 0
    exempt: int = 0
    excluded: int = 0
    elsewhere: int = 0
    skipping: int = 0
    skipped_files: int = 0
    skipped_rows: int = 0
    causes: list[Cause] = Field([])
    is_running: bool = Field(False, description="it was counted since the job's last start")

    @property
    def num_wanted(self) -> int:
        """How many vehicles are meant to take part."""
        return self.eligible - self.exempt - self.excluded - self.elsewhere

    @property
    def lost_share(self) -> float:
        """The estimated share of the fleet that cannot take part. A vehicle declines at once, but
        may fail only when it gets a turn.
        """
        declining = self.declined / self._num_heard
        tried = max(self.failed + self.trained, TRIED_SHARE_MIN * self._num_heard)
        return declining + (1 - declining) * self.failed / tried

    @property
    def _num_heard(self) -> int:
        return max(self.trained + self.ready + self.starting + self.failed + self.declined, 1)

    @property
    def blocks_stop(self) -> bool:
        """Whether ``stop_when`` must wait. Vehicles that are starting may all fail yet."""
        num = self.failed + self.declined + self.starting
        share = self.lost_share + self.starting / self._num_heard
        return not self.is_running or are_too_many(num, share, self.num_wanted)


def tally_of(job: Job) -> Tally:
    """Return a job's stored tally, which is empty if it was never counted."""
    return Tally.model_validate(job.tally or {})


def causes_of(reports: Mapping[str, tuple[str, str]]) -> list[Cause]:
    """Group vehicles by kind and reason, and return the most frequent of each kind."""
    found = []
    for kind in ("failed", "declined", "exempt"):
        groups = defaultdict[str, list[str]](list)
        reasons = {node: why for node, (own, why) in reports.items() if own == kind}
        for node in sorted(reasons):
            groups[_PARTICULARS.sub("", reasons[node])].append(node)
        for nodes in sorted(groups.values(), key=len, reverse=True)[:CAUSES_MAX]:
            reason = reasons[nodes[0]] or "no reason given"
            text, named = f"{first_of(nodes, NAMES_MAX)}: {reason}", nodes[:NAMES_MAX]
            found.append(
                Cause(kind=kind, vehicles=len(nodes), nodes=named, reason=reason, text=text)
            )
    return found


def forget_vehicle(job: Job, node: str) -> None:
    """Drop the causes that name a vehicle. The leader's next count restores those of the others."""
    if job.tally and (causes := job.tally.get("causes")):
        job.tally = job.tally | {"causes": [each for each in causes if node not in each["nodes"]]}
