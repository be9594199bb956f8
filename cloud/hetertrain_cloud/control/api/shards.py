"""The shards of a data centre: their check-ins, and what operators see and order."""

from typing import Annotated

from fastapi import Depends, Path, Query
from pydantic import Field, StringConstraints

from hetertrain_cloud.client import routes
from hetertrain_cloud.control import shards
from hetertrain_cloud.control.api.convention import Caller, Limit, NameCursor, Plane, Router, needs
from hetertrain_cloud.control.api.limits import limited
from hetertrain_cloud.control.db.pages import by_name, listed
from hetertrain_cloud.control.db.tables import Shard
from hetertrain_cloud.control.operations import shards as operations
from hetertrain_cloud.schemas.fields import Body, Name
from hetertrain_cloud.schemas.fleet import CellShown
from hetertrain_cloud.schemas.pages import Page
from hetertrain_core.identity.check_in import CHECK_IN_SECONDS, CloudTime, Instructions
from hetertrain_core.protocol.exchanges.shards import CELLS_MAX

CHECK_INS_PER_MINUTE = int(2 * CELLS_MAX * 60 / CHECK_IN_SECONDS)
"""Behind one proxy, all cells have the same address."""
router = Router("shards")
READ, WRITE = needs("nodes:read"), needs("nodes:write")
ShardName = Annotated[Name, Path(description="the name of the shard or depot")]


class SignedCheckIn(Body):
    """A shard's signed report of its state."""

    check_in: Annotated[str, StringConstraints(max_length=32_768)] = Field(description="JSON")
    signature: Annotated[str, StringConstraints(max_length=256)] = Field(
        description="the shard's signature of the line `hetertrain check-in` and that text; DER in "
        "hexadecimal"
    )


@router.post("/cell-check-ins", dependencies=[Depends(limited("cell", CHECK_INS_PER_MINUTE))])
def check_in(body: SignedCheckIn, plane: Plane) -> Instructions:
    """Report a shard's state, and get its jobs, certificates and access rights; its enrolled key is
    the credential.
    """
    return operations.check_in(plane, body.check_in, body.signature)


@router.get("/time", dependencies=[Depends(limited("cell", CHECK_INS_PER_MINUTE))])
def show_time(plane: Plane) -> CloudTime:
    """Show the control plane's time, by which a depot with a wrong clock dates its check-ins."""
    return CloudTime(seconds=int(plane.now().timestamp()))


@router.serve(routes.list_shards, READ)
def list_shards(plane: Plane, limit: Limit = 50, cursor: NameCursor = None) -> Page[CellShown]:
    """List a data centre's shards, by name."""
    query = by_name(Shard, cursor)
    return listed(plane.database, query, limit, "name", operations.describer(plane))


@router.serve(routes.show_shard, READ)
def show_shard(name: ShardName, plane: Plane) -> CellShown:
    """Show a shard."""
    return operations.describer(plane)(plane.database.find(Shard, name))


@router.serve(routes.drain_shard, WRITE)
def drain_shard(name: ShardName, caller: Caller, plane: Plane) -> CellShown:
    """Drain a shard until it is resumed: move its vehicles, and forward its backlog."""
    with plane.change(caller.name) as change:
        cell = shards.order_drain(change, name, is_to_drain=True)
    return operations.describer(plane)(cell)


@router.serve(routes.resume_shard, WRITE)
def resume_shard(name: ShardName, caller: Caller, plane: Plane) -> CellShown:
    """Return a drained shard to service."""
    with plane.change(caller.name) as change:
        cell = shards.order_drain(change, name, is_to_drain=False)
    return operations.describer(plane)(cell)


@router.serve(routes.remove_shard, WRITE)
def remove_shard(
    name: ShardName,
    caller: Caller,
    plane: Plane,
    force: Annotated[bool, Query(description="remove it even if it is not drained")] = False,
) -> None:
    """Remove a drained shard, and decommission its gateways. Its name can enrol again."""
    operations.remove(plane, caller.name, name, is_forced=force)
