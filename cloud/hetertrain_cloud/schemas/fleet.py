"""The API's responses about the whole fleet, its gateways and its cells."""

from datetime import datetime, timedelta
from typing import Literal

from pydantic import Field

from hetertrain_cloud.schemas.depots import DepotShown
from hetertrain_cloud.schemas.fields import Body, EnrolmentState
from hetertrain_core.identity.check_in import GatewayFigures

SILENCE = timedelta(seconds=30)
"""A cell that has not checked in for so long counts as down."""
RULES_SHOWN = 20
KEYS_SHOWN = 32
VALUES_SHOWN = 50
POSITIONS_MAX = 10_000
EXPIRING = timedelta(days=7)
"""Nodes renew their certificates ten days before they expire: those with less left did not."""


class Fleet(Body):
    """The nodes that match, counted. All fields but ``by_state`` count active nodes, so that
    ``/nodes?state=active&tier=t1`` lists just those that ``by_tier`` counts. A shard or a depot is
    one node, whatever its jobs.
    """

    by_state: dict[str, int] = Field(description="the state of nodes' enrolment")
    by_role: dict[str, int]
    online: int
    online_not_active: int = Field(
        description="nodes that report although they are revoked or, without filters, were never "
        "enrolled"
    )
    by_doing: dict[str, int] = Field(
        description="what nodes do; `link_closed`: a rule or budget keeps them from using their "
        "link; `offline`: the others that are not online",
        examples=[{"training": 120, "not_eligible": 31, "link_closed": 9, "offline": 4}],
    )
    by_tier: dict[str, int] = Field(description="by the newest heartbeats, of offline nodes too")
    by_cell: dict[str, int] = Field(description="by the newest heartbeats, of offline nodes too")
    by_software: dict[str, int] = Field(
        description="by the version that each last ran, of offline nodes too; `unknown`: it has "
        "never reported; `other`: its text is not a version number",
        examples=[{"0.11.0": 110, "0.10.0": 14}],
    )
    not_eligible_by_rule: dict[str, int] = Field(
        description="nodes that may not train now, by the rule that is not met; the first "
        f"{RULES_SHOWN}",
        examples=[{"Vehicle.Speed < 1": 25}],
    )
    labels: dict[str, dict[str, int]] = Field(
        description=f"labels in use, at most {KEYS_SHOWN} keys with {VALUES_SHOWN} values each",
        examples=[{"region": {"north": 80, "south": 40}}],
    )
    left_out: dict[str, int] = Field(
        description="how many entries each field lacks that has reached its limit",
        examples=[{"labels": 12}],
    )
    certificates_expiring: int = Field(
        description=f"certificates that expire within {EXPIRING.days} days, or have expired"
    )
    bytes_up: int = Field(description="sent by nodes, each since it started or its job changed")
    bytes_down: int = Field(description="received by nodes, in the same periods")
    month_bytes: int = Field(
        0, description="sent and received by `month_nodes` this month, over all jobs and restarts"
    )
    month_nodes: int = Field(
        0,
        description="nodes that have reported traffic this month; vehicles in a private job do not",
    )


class Position(Body):
    """A node's position."""

    node: str
    latitude: float
    longitude: float
    doing: str = Field(description="as in filters; an offline node last reported from there")


class Positions(Body):
    """The positions of the nodes that share them."""

    items: list[Position] = Field(description=f"at most {POSITIONS_MAX}")
    total: int = Field(description="how many nodes match and share their position")


class SampleShown(Body):
    """The fleet at one moment."""

    at: datetime
    online: int = Field(description="active nodes that were online", examples=[118])
    training: int = Field(description="nodes that trained, or took part in a synchronisation")
    alerts: int = Field(description="alerts that were critical or warnings")


class History(Body):
    """The fleet over the last 24 hours."""

    items: list[SampleShown] = Field(
        description="one every five minutes, oldest first; none while the broker was not reached"
    )


class GatewayShown(Body):
    """A gateway and the counts of its nodes. Whatever it has not reported since the server's start
    is null.
    """

    name: str
    state: EnrolmentState
    seen_at: datetime | None
    is_online: bool
    job: str | None
    doing: str | None
    waiting_for: str | None
    has_own_broker: bool = Field(
        description="it has its own broker, so its members are seen through the gateway"
    )
    is_in_depot: bool = Field(False, description="a depot runs it, so it may be offline for days")
    is_dormant: bool = Field(
        False, description="its depot is connected, and starts it when its job needs it"
    )
    members: dict[str, int] = Field(
        description="its active nodes by activity, as `/nodes?state=active&cell=NAME` lists them",
        examples=[{"training": 5, "offline": 1}],
    )
    tier: str | None
    goodput_bits_per_second: int | None
    version: int | None = Field(description="the cloud's newest version that it has; -1: none")
    local: int | None = Field(
        description="models that it has made on that version without the cloud; 0: it serves the "
        "cloud's; null: not reported recently"
    )
    backlog_updates: int | None = Field(description="updates that the cloud has not settled")
    backlog_bytes: int | None
    cell_bytes_up: int | None = Field(
        description="updates that its nodes have sent since the gateway's start; `bytes_up` is "
        "what it sent to the cloud meanwhile; null: not reported recently"
    )
    bytes_up: int | None
    bytes_down: int | None
    month_bytes: int | None = Field(description="sent and received this month")


class CellShown(Body):
    """A data centre's shard or a depot, with the figures that it has last reported."""

    name: str
    host: str
    port: int
    state: Literal["starting", "serving", "draining", "drained", "lost"] = Field(
        description="`lost`: it stopped reporting without draining"
    )
    is_up: bool = Field(
        description=f"it checked in within {SILENCE.seconds} seconds, or is a connected depot"
    )
    is_depot: bool = Field(False, description="its vehicles name it, and it may be offline")
    is_to_drain: bool = Field(description="an operator has drained it")
    is_listed: bool = Field(description="it is in the list that vehicles choose from")
    sessions: int = Field(description="vehicles connected to its gateways; 0 while it is down")
    backlog_updates: int = Field(description="acknowledged there, and not yet by the cloud")
    backlog_bytes: int
    gateways: list[GatewayFigures]
    seen_at: datetime = Field(description="a shard's last check-in, or a depot's last contact")
    depot: DepotShown | None = Field(None, description="null: it is a shard, or was revoked")
