"""What a data centre's cell and the control plane tell each other every few seconds, over HTTPS.

The cell signs each check-in with its enrolled key, and dates it, so any replica can verify it. A
depot checks in on news, and otherwise every few hours. The signature covers the text as it was
sent, so an older control plane verifies it, and ignores the fields that it does not know.
"""

from typing import Annotated, Literal

from pydantic import BaseModel, Field

from hetertrain_core.identity.acl_folder import AclFiles
from hetertrain_core.identity.known_brokers import BrokerCa, RetiredHosts
from hetertrain_core.protocol.exchanges.shards import HOST_PATTERN
from hetertrain_core.protocol.messages import Count, Digest, Name, Text

CHECK_IN_SECONDS, DEPOT_CHECK_IN_SECONDS = 5.0, 6 * 3600.0
GATEWAYS_MAX = 64
"""Of one cell, besides the one for vehicles without a job."""
SIGNED_PREFIX = b"hetertrain check-in\n"
Pem = Annotated[str, Field(max_length=8192)]
State = Literal["starting", "serving", "draining", "drained"]


class GatewayFigures(BaseModel):
    """One of a shard's gateways."""

    job: Name = Field(description="`none`: it serves the vehicles that have no job")
    is_up: bool = False
    sessions: Count = Field(0, description="vehicles that report to it")
    backlog_updates: Count = Field(0, description="acknowledged here, and not yet by the cloud")
    backlog_bytes: Count = 0


class CheckIn(BaseModel):
    """How a shard is."""

    name: Name
    at: Count
    """Seconds since 1970. A depot whose clock is wrong gives the control plane's time."""
    boot: Digest
    """Differs after each start."""
    host: Annotated[str, Field(pattern=f"^{HOST_PATTERN}$")]
    port: Annotated[int, Field(ge=1, le=65535)]
    state: State
    gateways: Annotated[list[GatewayFigures], Field(max_length=GATEWAYS_MAX + 1)]
    """Those that it runs, or wants to."""
    broker_certificate: Annotated[str, Field(max_length=4096)]
    """PEM; empty: it has none."""
    rights_digest: Digest
    is_depot: bool = False
    clock: Count | None = None
    """What a depot's own clock shows, in the same unit."""
    disk_problem: Text = ""
    """Why a depot cannot write, or soon cannot; empty: it can."""


class CloudTime(BaseModel):
    """The control plane's clock."""

    seconds: Count = Field(description="since 1970")


class CellJob(BaseModel):
    """A job, as a shard needs to know it."""

    name: Name
    is_running: bool
    certificate: Pem | None = Field(description="of the shard's gateway for this job; null: none")


class Instructions(BaseModel):
    """What a shard is to do."""

    is_to_drain: bool
    jobs: list[CellJob] = Field(description="all jobs, the running ones first")
    broker_host: str = Field(min_length=1, max_length=253, description="the cloud's broker")
    broker_port: Annotated[int, Field(ge=1, le=65535)]
    broker_websocket_path: Text | None
    broker_ca: BrokerCa | None = Field(None, description="PEM, of that broker's own CA, if any")
    retired_broker_hosts: RetiredHosts | None = Field(None, description="never to be used again")
    certificate: Pem = Field(description="PEM, of the shard's broker")
    rights: AclFiles | None = Field(description="of the shard's broker; null if unchanged")
    is_depot: bool = Field(False, description="the shard is kept off the vehicles' list")
