"""Certificates and access rights for brokers, the cloud's and those of cells."""

import asyncio
import time
from typing import Annotated

from fastapi import Depends
from pydantic import Field, StringConstraints
from starlette.concurrency import run_in_threadpool

from hetertrain_cloud.control.access.pki.api_hosts import api_hosts
from hetertrain_cloud.control.api.convention import Plane, Router
from hetertrain_cloud.control.api.limits import limited
from hetertrain_cloud.control.broker import renewal
from hetertrain_cloud.control.broker.acl_source import LOOK_SECONDS
from hetertrain_cloud.control.broker.renewal import (
    BrokerCredential,
    BrokerRenewal,
    BrokerRenewalRequest,
)
from hetertrain_cloud.control.settings import split_hosts
from hetertrain_cloud.control.upkeep.own_certificates import API
from hetertrain_cloud.schemas.fields import Body, Name

RENEWALS_PER_MINUTE = 600
WAIT_SECONDS_MAX, GATEWAYS_MAX = 55, 256
router = Router("brokers")


class BrokerRightsRequest(BrokerCredential):
    """A broker's request for its access rights."""

    gateways: list[Name] = Field(
        [],
        max_length=GATEWAYS_MAX,
        description="the gateways that this broker serves; empty: it is the cloud's broker",
    )
    known: Annotated[str, StringConstraints(max_length=64)] = Field(
        "",
        description="the broker's current `digest`, or its `urgent_digest` to get urgent changes "
        "only",
    )
    wait_seconds: float = Field(
        0, ge=0, le=WAIT_SECONDS_MAX, description="how long the answer may wait for a change"
    )


class BrokerFiles(Body):
    """A Mosquitto's access rights."""

    acl: str = Field(description="its `acl_file`")
    revocations: str = Field(description="its `crlfile`, PEM")
    digest: str = Field(description="changes whenever the files' meaning changes")
    urgent_digest: str = Field(description="changes after revocations, and new jobs or gateways")
    reload_seconds: float = Field(description="about how long Mosquitto takes to load them")


class BrokerRights(Body):
    """What a broker is to enforce from now on."""

    files: BrokerFiles | None = Field(description="null: no change")


@router.post("/broker-rights", dependencies=[Depends(limited("rights", RENEWALS_PER_MINUTE))])
async def fetch_broker_rights(body: BrokerRightsRequest, plane: Plane) -> BrokerRights:
    """Get a Mosquitto's ACL file and revocation list, as soon as they differ from its current ones.
    The broker's key is the credential.
    """
    renewal.authenticate(plane.authority, plane.retired_broker_hosts, body)
    deadline = time.monotonic() + body.wait_seconds
    while True:
        files = await run_in_threadpool(plane.acl.files, body.known, body.gateways)
        if files is not None or time.monotonic() >= deadline or plane.stopping.is_set():
            return BrokerRights(files=None if files is None else BrokerFiles.of(files))
        await asyncio.sleep(LOOK_SECONDS)


@router.post("/broker-renewals", dependencies=[Depends(limited("broker", RENEWALS_PER_MINUTE))])
def renew_broker(body: BrokerRenewalRequest, plane: Plane) -> BrokerRenewal:
    """Get a broker's next certificate, for the same key and hosts; the key is the credential."""
    configured = next((each.value for each in plane.settings if each.name == "hosts"), None)
    served = [plane.certificates[API]] if API in plane.certificates else []
    hosts = api_hosts(split_hosts(configured or ""), served)
    return renewal.renew(plane.stores, plane.authority, plane.retired_broker_hosts, body, hosts)
