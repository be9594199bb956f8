"""The cells of a data centre: their check-ins, and what operators see and order."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from typing import Annotated

from fastapi import APIRouter, Depends, Query
from prometheus_client import CollectorRegistry, Gauge
from pydantic import Field, StringConstraints
from sqlalchemy import select

from hetertrain.errors import CredentialError
from hetertrain.identity.check_in import CHECK_IN_SECONDS, GatewayFigures, Instructions
from hetertrain.identity.security import read_certificate
from hetertrain.wire.cells import CELLS_MAX
from hetertrain_cloud.control import cells
from hetertrain_cloud.control.api.convention import Caller, Limit, NameCursor, Plane, listed, needs
from hetertrain_cloud.control.api.limits import limited
from hetertrain_cloud.control.db.database import find
from hetertrain_cloud.control.db.tables import Cell, Node
from hetertrain_cloud.control.pki.authority import hosts_of
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.settings import split_hosts
from hetertrain_cloud.schemas.fields import Body, Name
from hetertrain_cloud.schemas.fleet import CellShown
from hetertrain_cloud.schemas.pages import Page

CHECK_INS_PER_MINUTE = int(2 * CELLS_MAX * 60 / CHECK_IN_SECONDS)
"""Behind one proxy, all cells have the same address."""
router = APIRouter(prefix="/api/v1", tags=["fleet"])
READ, WRITE = [needs("nodes:read")], [needs("nodes:write")]


class SignedCheckIn(Body):
    """How a cell is, by its own word."""

    check_in: Annotated[str, StringConstraints(max_length=32_768)] = Field(description="JSON")
    signature: Annotated[str, StringConstraints(max_length=256)] = Field(
        description="of the line `hetertrain check-in` and that text, by the cell's key; DER in "
        "hexadecimal"
    )


@router.post("/cell-check-ins", dependencies=[Depends(limited("cell", CHECK_INS_PER_MINUTE))])
def check_in(body: SignedCheckIn, plane: Plane) -> Instructions:
    """Say how a cell is, and get its jobs, certificates and access rights; its enrolled key is the
    credential.
    """
    with plane.change("check-in") as change:
        said, node = cells.authenticate(change, body.check_in, body.signature)
        cell = cells.check_in(change, said, node, _reserved_hosts(plane))
        jobs, changed = cells.assign_jobs(change, plane.authority, cell, node)
    _update_access(plane, changed, must_succeed=False)
    return Instructions(
        is_to_drain=cell.is_to_drain,
        jobs=jobs,
        broker_host=plane.advertised.host,
        broker_port=plane.advertised.port,
        broker_websocket_path=plane.advertised.websocket_path,
        broker_ca=plane.advertised.ca,
        certificate=cells.broker_certificate(
            plane.authority, node, cell.host, said.broker_certificate, plane.now()
        ),
        rights=plane.acl.files(said.rights_digest, cells.gateway_names(cell)),
    )


def _reserved_hosts(plane: ControlPlane) -> set[str]:
    """Return every name by which the API or the cloud's broker may be reached."""
    hosts = {plane.advertised.host, *plane.retired_broker_hosts}
    for setting in plane.settings:
        if setting.name in ("hosts", "broker_host"):
            hosts.update(split_hosts(setting.value or ""))
    for path in plane.certificates.values():
        with suppress(CredentialError):  # The settings name the same hosts.
            hosts.update(hosts_of(read_certificate(path)))
    return hosts


def _update_access(plane: ControlPlane, nodes: Iterable[Node], *, must_succeed: bool) -> None:
    """Tell the broker; after a failure, upkeep tells it of all the rest."""
    for node in nodes:
        if (problem := plane.update_access(node)) is not None:
            if must_succeed:
                raise problem
            return


@router.get("/cells", dependencies=READ)
def list_cells(plane: Plane, limit: Limit = 50, cursor: NameCursor = None) -> Page[CellShown]:
    """List a data centre's cells, by name."""
    query = select(Cell).where(Cell.name > (cursor or "")).order_by(Cell.name)
    return listed(plane, query, limit, "name", lambda cell: _shown(cell, plane.now()))


@router.get("/cells/{name}", dependencies=READ)
def show_cell(name: Name, plane: Plane) -> CellShown:
    """Show a cell."""
    with plane.database.read() as transaction:
        return _shown(find(transaction, Cell, name), plane.now())


@router.post("/cells/{name}/drain", dependencies=WRITE)
def drain_cell(name: Name, caller: Caller, plane: Plane) -> CellShown:
    """Have a cell send its vehicles on and forward its backlog; it stays drained until resumed."""
    with plane.change(caller.name) as change:
        return _shown(cells.order_drain(change, name, is_to_drain=True), change.now)


@router.post("/cells/{name}/resume", dependencies=WRITE)
def resume_cell(name: Name, caller: Caller, plane: Plane) -> CellShown:
    """Let a cell that an operator has drained serve again."""
    with plane.change(caller.name) as change:
        return _shown(cells.order_drain(change, name, is_to_drain=False), change.now)


@router.delete("/cells/{name}", status_code=204, dependencies=WRITE)
def remove_cell(
    name: Name,
    caller: Caller,
    plane: Plane,
    force: Annotated[bool, Query(description="remove it even if it is not drained")] = False,
) -> None:
    """Forget a drained cell, and decommission its gateways. Its name can enrol again."""
    with plane.change(caller.name) as change:
        nodes = cells.remove(change, name, is_forced=force)
    _update_access(plane, nodes, must_succeed=True)


def _shown(cell: Cell, now: datetime) -> CellShown:
    is_up = cells.is_up(cell, now)
    down = {} if is_up else {"is_up": False, "sessions": 0}
    return CellShown.of(
        cell,
        state=cell.state if is_up or cell.state == "drained" else "lost",
        is_up=is_up,
        sessions=cells.total(cell, "sessions") * is_up,
        backlog_updates=cells.total(cell, "backlog_updates"),
        backlog_bytes=cells.total(cell, "backlog_bytes"),
        gateways=[GatewayFigures(**each | down) for each in cell.gateways],
    )


def gauge_cells(registry: CollectorRegistry, plane: ControlPlane) -> None:
    """Add the cells' metrics."""

    def gauge(name: str, text: str, *labels: str) -> Gauge:
        return Gauge(f"hetertrain_cell_{name}", text, ["cell", *labels], registry=registry)

    up = gauge("up", "1 if the cell has checked in within 30 seconds, else 0")
    state = gauge("state", "1 for the cell's current state", "state")
    sessions = gauge("sessions", "Vehicles connected to the cell's gateways")
    updates = gauge("backlog_updates", "Acknowledged updates that the cell has not forwarded")
    num_bytes = gauge("backlog_bytes", "Size of the cell's backlog")
    with plane.database.read() as transaction:
        found = [_shown(cell, plane.now()) for cell in transaction.scalars(select(Cell))]
    for cell in found:
        up.labels(cell.name).set(cell.is_up)
        state.labels(cell.name, cell.state).set(1)
        sessions.labels(cell.name).set(cell.sessions)
        updates.labels(cell.name).set(cell.backlog_updates)
        num_bytes.labels(cell.name).set(cell.backlog_bytes)
