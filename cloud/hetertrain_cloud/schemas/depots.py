"""The cloud's record of a depot, as every part of the API shows it."""

from datetime import datetime
from typing import Literal

from pydantic import Field

from hetertrain_cloud.schemas.fields import Body

NAMES_SHOWN = 20


class UnconfirmedOrder(Body):
    """An order whose arrival a depot has not confirmed."""

    kind: Literal["rollback", "revocation", "publishers"] = Field(
        description="`revocation`: all revoked or decommissioned nodes together; `publishers`: the "
        "revocation of a publisher"
    )
    names: list[str] = Field(
        description=f"the release, or the first {NAMES_SHOWN} nodes, the depot's own first"
    )
    count: int = Field(description="how many releases, nodes or lists of publishers it stands for")
    at: datetime = Field(description="when it was given; of several, the first")
    vehicles: int = Field(description="how many of the depot's vehicles it concerns")


class DepotShown(Body):
    """What the cloud knows of a depot."""

    name: str
    is_connected: bool
    contact_at: datetime = Field(description="now while it is connected, else when its link ended")
    problem: str = Field(description="what was wrong at that time; empty: nothing is known")
    backlog_updates: int | None = Field(
        description="null: unknown, because it or the gateway of a running job is offline"
    )
    last_backlog_updates: int = Field(description="its backlog at `backlog_at`")
    backlog_at: datetime = Field(description="when its backlog was last known")
    unconfirmed: list[UnconfirmedOrder] = Field(description="the orders that it has not confirmed")


class DepotOfJob(DepotShown):
    """A depot that is offline or has a problem, and serves vehicles of a job."""

    vehicles: int = Field(description="its vehicles that have the job's labels")
