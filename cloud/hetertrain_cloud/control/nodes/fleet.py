"""Which nodes match, and what do they do? One query over database and heartbeats answers that for
every page, so that all figures agree.

A node counts while its enrolment is active. It is online while heartbeats come. It is on the job
that its newest heartbeat names, and eligible for every job whose labels it has.

A shard or a depot is one node, although it enrols a further gateway for each job. Such a gateway
counts only among the nodes of its job, where it stands for its shard.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import cache
from threading import Lock
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, Field
from sqlalchemy import ColumnElement, Select, SQLColumnExpression, Text, cast, func, select, true
from sqlalchemy.orm import Session as Transaction
from sqlalchemy.orm import aliased

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.declaration import record_of
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.db.tables import Job, Node, Shard
from hetertrain_cloud.control.nodes.events import LINK_CLOSED, OFFLINE
from hetertrain_cloud.control.nodes.live import LastHeartbeat, LiveFleet
from hetertrain_cloud.control.nodes.share import Holders, count_shares
from hetertrain_cloud.schemas.fields import (
    EnrolmentState,
    LabelPair,
    LongLine,
    Name,
    NamePart,
    Role,
    Word,
)
from hetertrain_cloud.schemas.fleet import EXPIRING
from hetertrain_cloud.schemas.options.record_options import (
    NOT_HEARD,
    NOT_TOLD,
    TOO_MANY_JOBS,
    TOO_OLD,
    UNDISCLOSED,
    RecordingSpan,
)
from hetertrain_core.base.reasons import Code
from hetertrain_core.protocol.messages import (
    GATEWAY_ROLE,
    NAME_PATTERN,
    NOT_ELIGIBLE,
    RECORDING_JOBS_MAX,
)
from hetertrain_core.protocol.private import PrivateState
from hetertrain_core.protocol.software import UNKNOWN

LARGE = 1000
"""Smaller fleets are counted each time they are asked about: that takes a few milliseconds."""
CENSUS_SHARE, CENSUS_SECONDS_MAX = 0.02, 5.0
"""Counting a large fleet takes at most this share of a core, unless the counts would be older."""
_NOW = 1 << 62
"""When a node that is online was seen: after all times in milliseconds."""


def _software() -> ColumnElement[str]:
    return func.coalesce(Node.software, UNKNOWN)


def is_shards_gateway() -> ColumnElement[bool]:
    """Return the condition that a node is a shard's gateway for one job: it has the shard's key."""
    shard = aliased(Node)
    keys = select(shard.public_key).join(Shard, Shard.name == shard.name)
    has_key = (Node.role == GATEWAY_ROLE) & Node.public_key.in_(keys)
    return has_key & Node.name.not_in(select(Shard.name))


class NodeFilter(BaseModel):
    """Which nodes are asked for: all that is given must hold."""

    model_config = ConfigDict(frozen=True, hide_input_in_errors=True)

    state: EnrolmentState | None = None
    role: Role | None = None
    label: LabelPair | None = Field(None, description="only nodes with this label: KEY=VALUE")
    prefix: Name | None = Field(None, description="only names that begin with this")
    contains: NamePart | None = Field(
        None, description="only names that contain this, in upper or lower case"
    )
    software: Word | None = Field(
        None,
        description="only nodes that last ran this version, as `by_software` of /fleet names it",
        examples=["0.11.0.dev0"],
    )
    expires_within_days: int | None = Field(
        None, ge=0, le=3660, description="only nodes whose certificate expires by this time"
    )
    doing: Word | None = Field(
        None,
        description="its activity; `link_closed`: a rule or budget keeps it from using its link; "
        "`offline`: it is missing",
        examples=["training"],
    )
    tier: Word | None = Field(None, description="its bandwidth class, by its newest heartbeat")
    cell: Word | None = Field(None, description="its cell, by its newest heartbeat")
    job: Word | None = Field(
        None,
        description="its job, by its newest heartbeat; only then is a shard's gateway for that job "
        "among the nodes",
    )
    is_online: bool | None = None
    held_by: LongLine | None = Field(
        None,
        description="only nodes that this rule or budget keeps from training, as "
        "`not_eligible_by_rule` of /fleet names it",
        examples=["Vehicle.Speed < 1"],
    )

    @property
    def is_about_heartbeats(self) -> bool:
        """Whether the database alone cannot tell which nodes match."""
        asked = (self.doing, self.tier, self.cell, self.job, self.is_online, self.held_by)
        return any(each is not None for each in asked)

    def conditions(self, now: datetime) -> list[ColumnElement[bool]]:
        """Return what the database is asked for."""
        key, _, value = (self.label or "").partition("=")
        days = timedelta(days=self.expires_within_days or 0)
        asked: list[tuple[object, ColumnElement[bool]]] = [
            (self.state, Node.state == self.state),
            (self.role, Node.role == self.role),
            (self.label, Node.labels[key].as_string() == value),
            (self.prefix, Node.name.startswith(self.prefix or "", autoescape=True)),
            (self.contains, Node.name.icontains(self.contains or "", autoescape=True)),
            (self.software, _software() == self.software),
            (self.expires_within_days, Node.expires_at < now + days),
        ]
        found = [condition for given, condition in asked if given is not None]
        return found if self.job else [*found, ~is_shards_gateway()]

    def matches(self, seen: LastHeartbeat | None, is_online: bool, doing: str) -> bool:
        """Tell whether a node's newest heartbeat is what is asked for."""
        if self.is_online not in (None, is_online) or self.doing not in (None, doing):
            return False
        if seen is None:
            return not (self.tier or self.cell or self.job or self.held_by)
        state = seen.state
        return (
            self.tier in (None, state.tier)
            and self.cell in (None, state.cell)
            and self.job in (None, state.job)
            and (self.held_by is None or (doing, seen.held_by) == (NOT_ELIGIBLE, self.held_by))
        )


class NodeQuery(NodeFilter):
    """Which nodes are listed, and in which order."""

    sort: Literal["name", "version", "updates", "bytes_up", "seen"] = Field(
        "name",
        description="the sort key, from the newest heartbeat; `seen`: online nodes count as seen "
        "now. Nodes without a value come last, and ties are sorted by name",
    )
    descending: bool = Field(False, description="sort in descending order")
    limit: int = Field(50, ge=1, le=200, description="maximum number of items")
    cursor: str | None = Field(
        None,
        pattern=f"^{NAME_PATTERN}$",
        description="next_cursor of the previous page, in the same order: a name, or with "
        "another `sort` how many come before",
    )


Found = tuple[Sequence[Any], LastHeartbeat | None, bool, str]
"""A node that matches: its name with the columns that were asked for, its newest heartbeat, whether
it is online, and what it does now, in one word.
"""


def doing_now(seen: LastHeartbeat | None, is_online: bool) -> str:
    """Return what a node does now, in one word."""
    if seen is None:
        return OFFLINE
    return seen.doing if is_online else seen.when_away


@dataclass(slots=True)
class NodeCounts:
    """Nodes, counted; all but the first and ``online_not_active`` of active ones only."""

    by_enrolment: Counter[tuple[str, str]] = field(default_factory=Counter)
    """By role and state."""
    by_doing: Counter[str] = field(default_factory=Counter)
    by_tier: Counter[str] = field(default_factory=Counter)
    by_software: Counter[str] = field(default_factory=Counter)
    cells: dict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    """What the nodes of each cell do."""
    not_eligible: Counter[str] = field(default_factory=Counter)
    links_closed: Counter[str] = field(default_factory=Counter)
    """Nodes that may not train now, and that keep their link closed, by rule or budget."""
    overhead: int = 0
    """Online vehicles whose share of the job's budget went mostly to other things than learning."""
    declined: dict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    """Why nodes that are online decline each job."""
    label_sets: Counter[str] = field(default_factory=Counter)
    """As JSON: many nodes have the same."""
    gateway_labels: Counter[str] = field(default_factory=Counter)
    epsilons_left: Counter[tuple[str, float]] = field(default_factory=Counter)
    """Vehicles whose owners have set a privacy budget, by labels and by what is left of it."""
    recording: Counter[tuple[str, str | tuple[tuple[str, str], ...]]] = field(
        default_factory=Counter
    )
    """Vehicles by labels, and by their codes for each job, or one code for all jobs."""
    online: int = 0
    vehicles_online: int = 0
    vehicles: Counter[tuple[str, str, bool]] = field(default_factory=Counter)
    """By labels, by what they do, and by whether they are online."""
    online_not_active: int = 0
    """Nodes that are heard and should not be: revoked, unknown."""
    certificates_expiring: int = 0
    bytes_up: int = 0
    bytes_down: int = 0
    month_bytes: int = 0
    month_nodes: int = 0
    """Nodes that have reported traffic in this month."""
    spans: Counter[tuple[str, str, tuple[int, int]]] = field(default_factory=Counter)
    """Vehicles by labels, job, and what they report in ``NodeState.spans``."""

    @property
    def is_held(self) -> bool:
        """Whether rules or budgets hold most of the nodes: these are not missing."""
        held = self.by_doing[NOT_ELIGIBLE] + self.by_doing[LINK_CLOSED]
        return 2 * held > self.by_doing.total()

    def by_state(self) -> Counter[str]:
        """Count nodes by the state of their enrolment."""
        found = Counter[str]()
        for (_, state), num in self.by_enrolment.items():
            found[state] += num
        return found

    def by_role(self) -> Counter[str]:
        """Count active nodes by role."""
        active = {role: n for (role, state), n in self.by_enrolment.items() if state == "active"}
        return Counter(active)

    def by_cell(self) -> Counter[str]:
        """Count the nodes of each cell."""
        return Counter({cell: counts.total() for cell, counts in self.cells.items()})

    def labels(self) -> dict[str, Counter[str]]:
        """Count labels by key and value."""
        found: defaultdict[str, Counter[str]] = defaultdict(Counter)
        for text, count in self.label_sets.items():
            for key, value in json.loads(text).items():
                found[key][value] += count
        return found

    def add(self, found: Found) -> None:
        """Count a node with the columns of a census."""
        (_, state, role, is_expiring, labels, software, _), seen, is_online, doing = found
        self.by_enrolment[role, state] += 1
        if state != "active":
            self.online_not_active += is_online
            return
        self.label_sets[labels] += 1
        self.certificates_expiring += bool(is_expiring)
        self.online += is_online
        self.by_doing[doing] += 1
        self.by_software[software] += 1
        if role != GATEWAY_ROLE:
            self.vehicles_online += is_online
            self.vehicles[labels, doing, is_online] += 1
            self.recording[labels, _recording_of(seen)] += 1
        else:
            self.gateway_labels[labels] += 1
        if seen is None:
            return
        said = seen.state
        for job, span in (seen.spans or {}).items():
            self.spans[labels, job, span] += 1
        if seen.epsilon_left is not None:
            self.epsilons_left[labels, round(seen.epsilon_left, 2)] += 1
        for job, reason in said.refused_jobs.items() if is_online else ():
            self.declined[job][reason] += 1
        self.overhead += is_online and Code.OVERHEAD in (said.reasons or ())
        self.by_tier[said.tier] += 1
        self.cells[said.cell][doing] += 1
        self.month_nodes += self.add_traffic(found)
        if doing == NOT_ELIGIBLE:
            self.not_eligible[seen.held_by] += 1
        elif doing == LINK_CLOSED:
            self.links_closed[seen.held_by] += 1

    def add_traffic(self, found: Found) -> bool:
        """Count only a node's bytes, and tell whether it has reported some in this month."""
        (_, state, *_, is_of_month), seen, is_online, _ = found
        if seen is None or state != "active":
            return False
        said = seen.state
        self.bytes_up += said.bytes_up
        self.bytes_down += said.bytes_down
        # The last heartbeat of a parked vehicle may count an earlier month.
        month_bytes = (said.month_bytes or 0) if is_online or is_of_month else 0
        self.month_bytes += month_bytes
        return bool(month_bytes)


def _counted(now: datetime) -> tuple[SQLColumnExpression[Any], ...]:
    """Return the columns that ``NodeCounts.add`` reads after a node's name."""
    is_expiring = Node.expires_at < now + EXPIRING
    month = now.replace(day=1, hour=0, minute=0, second=0, microsecond=0)
    labels = cast(Node.labels, Text)
    return Node.state, Node.role, is_expiring, labels, _software(), Node.seen_at >= month


def recording_status(seen: LastHeartbeat | None, job: Job) -> str:
    """Return how one vehicle's recording for a job stands, as a key of ``MEANINGS``."""
    said = UNDISCLOSED if job.specification.get("privacy") else _recording_of(seen)
    return said if isinstance(said, str) else _code_of(job.name, dict(said))


def _recording_of(seen: LastHeartbeat | None) -> str | tuple[tuple[str, str], ...]:
    if seen is None:
        return NOT_HEARD
    if isinstance(seen.state, PrivateState):
        return UNDISCLOSED
    return TOO_OLD if seen.recording is None else tuple(seen.recording.items())


def _code_of(job: str, codes: Mapping[str, str]) -> str:
    return codes.get(job, TOO_MANY_JOBS if len(codes) >= RECORDING_JOBS_MAX else NOT_TOLD)


@dataclass(frozen=True, slots=True)
class Census:
    """The whole fleet, counted at one moment."""

    total: NodeCounts
    by_job: Mapping[str, NodeCounts]
    label_sets: Sequence[tuple[dict[str, str], int]]
    """Sets of labels, and how many active nodes have each."""
    until: float = 0.0
    """When to count again, in monotonic seconds."""
    shares: Sequence[Holders] = ()
    """The vehicles that count in the split between jobs."""

    def job(self, name: str) -> NodeCounts:
        """Return the counts of the nodes on a job."""
        return self.by_job.get(name) or NodeCounts()

    def num_assigned(self, job: Job) -> tuple[int, int]:
        """Return how many of a job's eligible vehicles are assigned to it, and to other jobs."""
        found = Counter[bool]()
        for labels, share, num in self.shares:
            if share.job and not job.missing(labels):
                found[share.job == job.name] += num
        return found[True], found[False]

    def num_eligible(self, job: Job) -> int:
        """Return how many active nodes may work on a job."""
        return sum(num for labels, num in self.label_sets if not job.missing(labels))

    def num_vehicles(self, job: Job) -> int:
        """Return how many of a job's eligible nodes are vehicles."""
        gateways = self.total.gateway_labels.items()
        num = sum(num for labels, num in gateways if not job.missing(json.loads(labels)))
        return self.num_eligible(job) - num

    def num_online(self, job: Job) -> int:
        """Return how many of a job's eligible vehicles are online and work on it."""
        return sum(num for _, is_online, num in self._working(job) if is_online)

    def by_doing(self, job: Job) -> Counter[str]:
        """Count the eligible vehicles that work on a job, or last did, by what they do now."""
        found = Counter[str]()
        for doing, _, num in self._working(job):
            found[doing] += num
        return found

    def _working(self, job: Job) -> Iterator[tuple[str, bool, int]]:
        # A vehicle whose labels have changed names its old job until it hears of that.
        for (labels, doing, is_online), num in self.job(job.name).vehicles.items():
            if not job.missing(json.loads(labels)):
                yield doing, is_online, num

    def recording(self, job: Job) -> dict[str, int] | None:
        """Count a job's eligible vehicles by how their recording stands; None: it wants none."""
        if record_of(job) is None:
            return None
        is_eligible = cache(lambda labels: not job.missing(json.loads(labels)))
        found = Counter[str]()
        for (labels, said), num in self.total.recording.items():
            if is_eligible(labels):
                found[said if isinstance(said, str) else _code_of(job.name, dict(said))] += num
        return {UNDISCLOSED: found.total()} if job.specification.get("privacy") else most(found, 20)

    def recording_span(self, job: Job) -> RecordingSpan | None:
        """Summarise the time that a job's recordings cover; None: no vehicle has reported it."""
        is_eligible = cache(lambda labels: not job.missing(json.loads(labels)))
        found = Counter[tuple[int, int]]()
        for (labels, name, span), num in self.total.spans.items():
            if name == job.name and is_eligible(labels):
                found[span] += num
        is_shown = found and record_of(job) is not None and not job.specification.get("privacy")
        return RecordingSpan.of(found) if is_shown else None

    def num_short_of(self, job: Job, epsilon: float) -> int:
        """Return how many vehicles that may work on a job last said that they have less ε left."""
        is_eligible = cache(lambda labels: not job.missing(json.loads(labels)))
        counts = self.total.epsilons_left.items()
        return sum(
            n for (labels, left), n in counts if left < round(epsilon, 2) and is_eligible(labels)
        )


class FleetCensus:
    """Answers for all pages; any thread may use it."""

    def __init__(self, database: Database, live: LiveFleet) -> None:
        self._database = database
        self._live = live
        self._census: Census | None = None
        self._counting = Lock()

    def find(
        self,
        transaction: Transaction,
        wanted: NodeFilter,
        now: datetime,
        *columns: SQLColumnExpression[Any],
        where: Iterable[ColumnElement[bool]] = (),
        order: SQLColumnExpression[Any] | None = None,
    ) -> list[Found]:
        """Return the nodes that match, with these columns. This is the query."""
        query = select(Node.name, *columns).where(*wanted.conditions(now), *where)
        return self._heard(transaction, query if order is None else query.order_by(order), wanted)

    def _heard(
        self, transaction: Transaction, query: Select[*tuple[Any, ...]], wanted: NodeFilter
    ) -> list[Found]:
        """Join the rows of a query with the nodes' heartbeats, and keep those that match."""
        rows = transaction.connection().execute(query).all()  # Without the cost of objects.
        found: list[Found] = []
        takes_all = not wanted.is_about_heartbeats
        inactive = set(transaction.scalars(select(Node.name).where(Node.state != "active")))
        heard = self._live.presence((row[0] for row in rows), inactive)
        for row, (seen, is_online) in zip(rows, heard, strict=True):
            doing = doing_now(seen, is_online)
            if takes_all or wanted.matches(seen, is_online, doing):
                found.append((row, seen, is_online, doing))
        return found

    def count(self, wanted: NodeFilter, now: datetime) -> NodeCounts:
        """Count the nodes that match."""
        if wanted == NodeFilter():
            return self.census(now).total
        if wanted == NodeFilter(job=wanted.job):
            return self.census(now).job(wanted.job or "")
        counts = NodeCounts()
        with self._database.read() as transaction:
            for found in self.find(transaction, wanted, now, *_counted(now)):
                counts.add(found)
        return counts

    def census(self, now: datetime) -> Census:
        """Count the whole fleet, by job too; a large one now and then."""
        with self._counting:  # Several pages at once need it counted once.
            if self._census is None or self._live.clock() >= self._census.until:
                self._census = self._count_all(now)
            return self._census

    def _count_all(self, now: datetime) -> Census:
        began = self._live.clock()
        total, by_job = NodeCounts(), defaultdict[str, NodeCounts](NodeCounts)
        with self._database.read() as transaction:
            everyone = self._heard(transaction, select(Node.name, *_counted(now)), NodeFilter())
            of_shards = set(transaction.scalars(select(Node.name).where(is_shards_gateway())))
            shares = count_shares(transaction, now)
        for found in everyone:
            (row, seen, _, _) = found
            (total.add_traffic if row[0] in of_shards else total.add)(found)
            if seen is not None:
                by_job[seen.state.job].add(found)
        total.online_not_active += len(set(self._live.online()) - {row[0] for row, *_ in everyone})
        label_sets = [(json.loads(text), num) for text, num in total.label_sets.items()]
        ended = self._live.clock()
        seconds = min(CENSUS_SECONDS_MAX, (ended - began) / CENSUS_SHARE)
        until = ended + seconds if len(everyone) >= LARGE else ended
        return Census(total, by_job, label_sets, until, shares)

    def page(
        self, transaction: Transaction, wanted: NodeQuery, now: datetime
    ) -> tuple[Sequence[Node], str | None, int]:
        """Return a page of nodes, the cursor of the next, and how many match in all.

        By name, a cursor is a name. In every other order it is a position: the whole fleet soon
        passes any value that its nodes had.

        Raises:
            ProblemError: 422, the cursor is of another order.
        """
        if wanted.sort == "name":
            return self._page_by_name(transaction, wanted, now)
        start = position_of(wanted.cursor)
        found = self.find(transaction, wanted, now, Node.seen_at)
        found.sort(key=lambda each: _place(each, wanted))
        end = start + wanted.limit
        names = [row[0] for row, *_ in found[start:end]]
        rows = transaction.scalars(select(Node).where(Node.name.in_(names)))
        by_name = {node.name: node for node in rows}
        cursor = str(end) if end < len(found) else None
        return [by_name[name] for name in names], cursor, len(found)

    def _page_by_name(
        self, transaction: Transaction, wanted: NodeQuery, now: datetime
    ) -> tuple[Sequence[Node], str | None, int]:
        """Find in the database's order of names, which may be that of a language."""
        order, is_after = Node.name.asc(), Node.name > (wanted.cursor or "")
        if wanted.descending:
            order = Node.name.desc()
            is_after = Node.name < wanted.cursor if wanted.cursor else true()
        query = select(Node).order_by(order).limit(wanted.limit + 1)
        if wanted.is_about_heartbeats:
            found = self.find(transaction, wanted, now, is_after, order=order)
            names = [name for (name, is_after), *_ in found if is_after][: wanted.limit + 1]
            query, total = query.where(Node.name.in_(names)), len(found)
        else:
            which = wanted.conditions(now)
            count = select(func.count()).select_from(Node).where(*which)
            query, total = query.where(*which, is_after), transaction.scalar(count) or 0
        rows = transaction.scalars(query).all()
        page = rows[: wanted.limit]
        return page, page[-1].name if len(rows) > len(page) else None, total


def position_of(cursor: str | None) -> int:
    """Return how many come before a page, of a list whose order changes while it is read.

    Raises:
        ProblemError: 422, it is a cursor of another order.
    """
    if cursor is None:
        return 0
    if not (cursor.isascii() and cursor.isdigit() and len(cursor) < 10):
        text = "this cursor belongs to a different sort order: restart from the first page"
        raise ProblemError(422, "cursor_invalid", text)
    return int(cursor)


def _place(found: Found, wanted: NodeQuery) -> tuple[bool, int, str]:
    """Return what to sort by."""
    (name, seen_at), seen, is_online, _ = found
    value: int | None
    if wanted.sort == "seen":
        value = _NOW if is_online else seen_at and int(seen_at.timestamp() * 1000)
    elif seen is None:
        value = None
    else:
        value = getattr(seen.state, wanted.sort)
        value = None if value == -1 else value  # No version.
    return value is None, (-1 if wanted.descending else 1) * (value or 0), name


def members_known(transaction: Transaction, gateway: str, names: Sequence[str]) -> set[str]:
    """Return which of these are active vehicles; none, if ``gateway`` is not an active gateway."""
    is_member = Node.name.in_(names) & (Node.role == "vehicle")
    is_gateway = (Node.name == gateway) & (Node.role == GATEWAY_ROLE)
    query = select(Node.name).where(Node.state == "active", is_member | is_gateway)
    found = set(transaction.scalars(query))
    return found - {gateway} if gateway in found else set()


def most(counter: Counter[str], num: int = 200) -> dict[str, int]:
    """Return the most frequent first; of equals, by name."""
    return dict(sorted(counter.items(), key=lambda item: (-item[1], item[0]))[:num])
