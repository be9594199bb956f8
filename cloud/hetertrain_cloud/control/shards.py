"""The shards of a data centre: which may join under which address, their gateways, and the list
that vehicles choose from. All of it is in the database, so any replica takes a check-in.

A shard is a gateway node that enrolled with a claim for shards. For each job that it serves, it
gets a further gateway node with the same key and the job's labels.

A *depot* is a shard whose vehicles name it. It is never listed, and so never lost. Because it
checks in rarely, its gateways' heartbeats say how it is. ``depots`` keeps its record.
"""

import ipaddress
from collections.abc import Collection, Iterator, Sequence
from dataclasses import asdict, replace
from datetime import datetime, timedelta

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from pydantic import ValidationError
from sqlalchemy import func, select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.access.pki.authority import (
    CLOCK_SKEW,
    OWN_LIFETIME,
    Authority,
    hosts_of,
    normal_hosts,
)
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.problems import ProblemError, conflict
from hetertrain_cloud.control.db.tables import (
    EnrolmentToken,
    Job,
    Node,
    Shard,
    ShardList,
    number_after,
)
from hetertrain_cloud.control.jobs.jobs import running_first
from hetertrain_cloud.control.nodes import enrolment
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_cloud.decisions.usual_route import KnownGateways
from hetertrain_cloud.schemas.depots import DepotShown
from hetertrain_cloud.schemas.fleet import SILENCE, CellShown
from hetertrain_core.base.text import many
from hetertrain_core.identity.check_in import (
    GATEWAYS_MAX,
    SIGNED_PREFIX,
    CellJob,
    CheckIn,
    GatewayFigures,
)
from hetertrain_core.identity.security import read_request
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.shards import (
    CELLS_MAX,
    SPREAD_SECONDS_MAX,
    CellAddress,
    CellList,
    gateway_name,
)
from hetertrain_core.protocol.messages import GATEWAY_ROLE

LOST = timedelta(seconds=120)
"""A cell that is silent for this long leaves the list. Its vehicles have moved on long before."""
MOVING_PER_SECOND, SPREAD_SECONDS_MIN = 100, 5.0
"""A change of the list is spread over a second for so many vehicles of the fleet."""


def authenticate(change: Change, text: str, signature: str) -> tuple[CheckIn, Node]:
    """Return a check-in and its cell's node, locked.

    Raises:
        ProblemError: 403, it is not signed by an active cell; 422, it is malformed.
    """
    try:
        said, signed = CheckIn.model_validate_json(text), bytes.fromhex(signature)
    except (ValidationError, ValueError) as error:
        raise ProblemError(422, "request_invalid", "the check-in is malformed") from error
    refusal = ProblemError(403, "cell_refused", f"{said.name} is not an active shard with this key")
    node = change.transaction.get(Node, said.name, with_for_update=True)
    if node is None:
        raise refusal
    try:
        key = read_request(node.request)[1]
        key.verify(signed, SIGNED_PREFIX + text.encode(), ec.ECDSA(hashes.SHA256()))
    except InvalidSignature:
        raise refusal from None
    if node.state == "decommissioned":
        _check_date(said, change.now)  # The answer makes a starting cell enrol again.
        raise ProblemError(403, "cell_removed", f"{said.name} was removed: restart it to enrol")
    # A cell's gateways have its key and claim, but are no cells: the request has the cell's name.
    if node.state != "active" or read_request(node.request)[0] != node.name:
        raise refusal
    return said, node


def _check_date(said: CheckIn, now: datetime) -> None:
    if abs(now.timestamp() - said.at) > CLOCK_SKEW.total_seconds():
        text = f"the clock of {said.name} is more than ten minutes off the control plane's"
        raise ProblemError(403, "cell_clock_wrong", text)


def check_in(change: Change, said: CheckIn, node: Node, reserved_hosts: Collection[str]) -> Shard:
    """Note how a cell is.

    Raises:
        ProblemError: 403, it is not recent, or may not have this host; 409, there are too many
            cells.
    """
    _check_date(said, change.now)
    transaction, (host,) = change.transaction, normal_hosts([said.host])
    cell = transaction.get(Shard, node.name, with_for_update=True)
    _check_host(change, node, host, reserved_hosts)
    if cell is None:
        if (transaction.scalar(select(func.count()).select_from(Shard)) or 0) >= CELLS_MAX:
            raise conflict("cells_full", f"there are {CELLS_MAX} shards: remove one first")
        cell = Shard(
            name=node.name, host=host, port=said.port, state="starting", seen_at=change.now
        )
        change.add(cell, "cell_added")
    # Vehicles may have given it up while one of its gateways started.
    were_up = {each["job"] for each in cell.gateways if each["is_up"]}
    serves_more = any(each.is_up and each.job not in were_up for each in said.gateways)
    if said.state == "serving" and (
        serves_more or (cell.state, cell.boot) != ("serving", said.boot)
    ):
        cell.epoch = number_after(cell.epoch, change.now)
    # One that restarts stays listed, so that its vehicles need not move.
    is_listed = {"serving": True, "drained": False}.get(said.state, cell.is_listed)
    cell.is_listed, cell.is_depot = is_listed and not said.is_depot, said.is_depot
    cell.host, cell.port, cell.boot, cell.state = host, said.port, said.boot, said.state
    cell.gateways, cell.seen_at = [each.model_dump() for each in said.gateways], change.now
    return cell


def _check_host(change: Change, node: Node, host: str, reserved: Collection[str]) -> None:
    """Whoever has a certificate for a host can pose as the server there."""
    allowed = change.transaction.get_one(EnrolmentToken, node.claim).cell_hosts or []
    other = change.transaction.scalar(select(Shard.name).where(Shard.host == host))
    if not any(_allows(pattern, node.name, host) for pattern in allowed):
        hosts = ", ".join(allowed) or "none"
        why = f"its enrolment token allows {hosts} (see enrolment-token create --shard-host)"
    elif host in normal_hosts(reserved):
        why = "it is a name of the API, of the cloud's broker, or of a retired one"
    elif other not in (None, node.name):
        why = f"it is the host of shard {other}"
    else:
        return
    raise ProblemError(403, "cell_host_refused", f"{node.name} may not have the host {host}: {why}")


def _allows(pattern: str, node: str, host: str) -> bool:
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(pattern)
    except ValueError:
        return host == pattern.replace("{node}", node).lower()


def broker_certificate(
    authority: Authority, node: Node, host: str, held: str, now: datetime
) -> str:
    """Return the certificate of a cell's broker: the one that it holds, while that will do."""
    key = read_request(node.request)[1]
    try:
        found = x509.load_pem_x509_certificate(held.encode())
        is_right = found.public_key() == key and normal_hosts(hosts_of(found)) == {host}
        if is_right and not authority.is_due(found, now):
            return held
    except ValueError, x509.InvalidVersion:
        pass  # It has none yet.
    return authority.issue_server((host,), key, now, OWN_LIFETIME, is_cell=True).pem


def assign_jobs(
    change: Change, authority: Authority, cell: Shard, node: Node
) -> tuple[list[CellJob], list[Node]]:
    """Give a cell a gateway for each job that runs or that it asks for, and retire those of deleted
    jobs. Return all jobs, and the nodes whose rights have changed.

    A depot cannot ask while it is offline. So it also gets gateways for the jobs that do not run,
    and fresh certificates for gateways that may not run for weeks.
    """
    change = replace(change, actor=f"cell {cell.name}")
    jobs = change.transaction.scalars(select(Job).order_by(*running_first())).all()
    changed = _expel_gateways(change, cell, "decommissioned", but={job.name for job in jobs})
    asked = {each["job"] for each in cell.gateways}
    if cell.is_depot:
        enrolment.certify_again(change, authority, node)
    found = [CellJob(name=topics.NO_JOB, is_running=True, certificate=node.certificate)]
    for place, job in enumerate(jobs):
        runs, certificate = job.wanted == "running" and job.state != "completed", None
        is_foreseen = (runs or cell.is_depot) and place < GATEWAYS_MAX
        if job.name in asked or job.name in cell.jobs or is_foreseen:
            gateway, is_changed = _gateway(change, authority, cell, node, job)
            if gateway is not None and cell.is_depot:
                enrolment.certify_again(change, authority, gateway)
            certificate = None if gateway is None else gateway.certificate
            changed += [gateway] if gateway is not None and is_changed else []
        found.append(CellJob(name=job.name, is_running=runs, certificate=certificate))
    return found, changed


def _gateway(
    change: Change, authority: Authority, cell: Shard, node: Node, job: Job
) -> tuple[Node | None, bool]:
    """Return a cell's gateway for a job, and whether it changed. None: it was revoked, or another
    node has its name.
    """
    name, labels = gateway_name(cell.name, job.name), job.missing({})
    gateway = change.transaction.get(Node, name)
    if gateway is not None:
        is_former = gateway.state == "decommissioned" and gateway.role == GATEWAY_ROLE
        is_own = job.name in cell.jobs or (is_former and _shard_of(gateway) == cell.name)
        if not is_own or gateway.state == "revoked":
            return None, False
        wanted = ("active", node.public_key, labels)
        if (gateway.state, gateway.public_key, gateway.labels) == wanted:
            return gateway, False
    cell.jobs = sorted({*cell.jobs, job.name})
    return enrolment.enrol_gateway(change, authority, name, node, labels), True


def _shard_of(gateway: Node) -> str:
    return read_request(gateway.request)[0]


def _expel_gateways(
    change: Change, cell: Shard, state: str, but: Collection[str] = ()
) -> list[Node]:
    gone = [job for job in cell.jobs if job not in but]
    cell.jobs = [job for job in cell.jobs if job in but]
    return [_expel(change, gateway_name(cell.name, job), state) for job in gone]


def _expel(change: Change, name: str, state: str) -> Node:
    node = change.find(Node, name)
    if node.state == "revoked":  # A stolen key stays barred.
        return node
    return enrolment.expel(change, name, state, bars_name=state == "revoked")


def gateway_names(cell: Shard) -> list[str]:
    """Return the nodes that share a cell's broker."""
    return [gateway_name(cell.name, job) for job in (topics.NO_JOB, *cell.jobs)]


def is_up(cell: Shard, now: datetime) -> bool:
    """Tell whether a cell's process checks in."""
    return now < cell.seen_at + SILENCE


def total(cell: Shard, figure: str) -> int:
    """Return the sum of a figure over a cell's gateways, by its last check-in."""
    return sum(each[figure] for each in cell.gateways)


def order_drain(change: Change, name: str, *, is_to_drain: bool) -> Shard:
    """Have a cell drain, or serve again.

    Raises:
        ProblemError: 404.
    """
    cell = change.find(Shard, name)
    if cell.is_to_drain != is_to_drain:
        cell.is_to_drain = is_to_drain
        change.note("cell_drained" if is_to_drain else "cell_resumed", cell)
    return cell


def remove(change: Change, name: str, *, is_forced: bool) -> list[Node]:
    """Forget a cell, and decommission its nodes; return these. Its name can enrol again.

    Raises:
        ProblemError: 404; 409, it may hold updates that would be lost.
    """
    cell = change.find(Shard, name)
    if not is_forced and (obstacle := _obstacle(cell, change.now)):
        text = f"{name} {obstacle}, or use --force and lose what it has not forwarded"
        raise conflict("cell_not_drained", text)
    nodes = [_expel(change, name, "decommissioned")]
    nodes += _expel_gateways(change, cell, "decommissioned")
    change.note("cell_removed", cell, before=cell.audited())
    change.transaction.delete(cell)
    return nodes


def _obstacle(cell: Shard, now: datetime) -> str:
    """Say why a cell cannot be removed without loss, and what helps; empty: it can."""
    if cell.state != "drained":
        if not (cell.is_depot or is_up(cell, now)):
            return "is down, and was not drained: start it and drain it"
        return "is still draining: wait" if cell.is_to_drain else "is not drained: drain it first"
    held = [
        f"{many(each['backlog_updates'], 'update')} of job {each['job']}"
        for each in cell.gateways
        if each["backlog_updates"]
    ]
    return f"holds {', '.join(held)}: let the shard and the job run" if held else ""


def due_shards(transaction: Transaction, lost_before: datetime | None) -> Sequence[str]:
    """Return the cells to ``take_out``: expelled ones, and those silent since before a time."""
    # Each cell has a node. With an inner join, SQLite would walk over all nodes, each second.
    found = transaction.execute(select(Shard, Node.state).outerjoin(Node, Node.name == Shard.name))
    return [
        cell.name
        for cell, state in found
        if (state != "active" and (cell.is_listed or cell.jobs))
        or (cell.is_listed and lost_before is not None and cell.seen_at < lost_before)
    ]


def take_out(change: Change, name: str) -> list[Node]:
    """Take a cell off the list until it checks in. If its node was expelled, so are its gateways,
    which have the same key; return these.
    """
    node, cell = change.find(Node, name), change.find(Shard, name)
    cell.is_listed, cell.state = False, cell.state if cell.state == "drained" else "lost"
    if node.state == "active":
        return []
    return _expel_gateways(change, cell, "revoked" if node.state == "revoked" else "decommissioned")


def addresses(transaction: Transaction) -> tuple[CellAddress, ...]:
    """Return what the list is to say."""
    return tuple(
        CellAddress(
            name=cell.name,
            host=cell.host,
            port=cell.port,
            epoch=cell.epoch,
            is_draining=cell.is_to_drain or cell.state == "draining",
        )
        for cell in transaction.scalars(select(Shard).where(Shard.is_listed).order_by(Shard.name))
    )


def stored_list(transaction: Transaction) -> CellList | None:
    """Return the newest list, to be signed; None: there never was a cell."""
    row = transaction.get(ShardList, 1)
    if row is None:
        return None
    cells = tuple(CellAddress(**each) for each in row.cells)
    return CellList(number=row.number, cells=cells, spread_seconds=row.spread_seconds)


def known_gateways(transaction: Transaction, expelled: Collection[str]) -> KnownGateways:
    """Return what decides vehicles' usual routes, given the names of the ``expelled`` gateways."""
    found = transaction.scalars(select(Shard))
    return KnownGateways(
        listed=stored_list(transaction) or CellList(number=0),
        shards={gateway: cell.name for cell in found for gateway in gateway_names(cell)},
        expelled=frozenset(expelled),
    )


def store_list(transaction: Transaction, now: datetime) -> None:
    """Make the next list of the cells as they are."""
    row = transaction.get(ShardList, 1, with_for_update=True) or ShardList(id=1, number=0)
    fleet = transaction.scalar(select(func.count()).where(Node.state == "active")) or 0
    seconds = min(max(SPREAD_SECONDS_MIN, fleet / MOVING_PER_SECOND), SPREAD_SECONDS_MAX)
    row.cells = [asdict(cell) for cell in addresses(transaction)]
    row.number, row.spread_seconds = number_after(row.number, now), seconds
    transaction.add(row)
    transaction.flush()


def figures(cell: Shard, live: LiveFleet, *, is_heard: bool) -> list[GatewayFigures]:
    """Return a cell's gateways. One that has fallen silent has no sessions, whatever it said."""
    down = {} if is_heard and not cell.is_depot else {"is_up": False, "sessions": 0}
    gateways = {each["job"]: GatewayFigures(**each | down) for each in cell.gateways}
    if cell.is_depot:
        gateways |= {each.job: each for each in _connected(cell, live)}
    return list(gateways.values())


def describe(
    cell: Shard, now: datetime, live: LiveFleet, depot: DepotShown | None = None
) -> CellShown:
    """Describe a cell, given its record if it is a depot."""
    is_heard = live.is_online(cell.name) if cell.is_depot else is_up(cell, now)
    gateways = figures(cell, live, is_heard=is_heard)
    return CellShown.of(
        cell,
        state=cell.state if is_heard or cell.is_depot or cell.state == "drained" else "lost",
        is_up=is_heard,
        sessions=sum(each.sessions for each in gateways),
        backlog_updates=sum(each.backlog_updates for each in gateways),
        backlog_bytes=sum(each.backlog_bytes for each in gateways),
        gateways=gateways,
        seen_at=cell.seen_at if depot is None else depot.contact_at,
        depot=depot,
    )


def _connected(depot: Shard, live: LiveFleet) -> Iterator[GatewayFigures]:
    """Yield the figures of a depot's connected gateways, from their heartbeats."""
    for job in (topics.NO_JOB, *depot.jobs):
        ((seen, is_online),) = live.presence([name := gateway_name(depot.name, job)])
        if seen is not None and is_online:
            yield GatewayFigures(
                job=job,
                is_up=True,
                sessions=live.num_present(name),
                backlog_updates=seen.state.backlog_updates,
                backlog_bytes=seen.state.backlog_bytes,
            )
