"""Builds an agent's driver, for a plain job or a private one."""

from dataclasses import replace
from typing import Any

from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.logging import last_lines
from hetertrain_core.identity.signing import Sign
from hetertrain_core.learning.policy import SYNC_PRESETS
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.uplink.evaluation_client import EvaluationClient
from hetertrain_core.link.uplink.log_share import LogShare
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.link.upstream import Link
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.protocol.private import restate
from hetertrain_core.storage.outbox import Outbox
from hetertrain_core.storage.store import Store
from hetertrain_core.transport.endpoint import is_in_tpm
from hetertrain_core.transport.pipes.shared_memory import new_memory
from hetertrain_vehicle.assembly.context import AgentContext
from hetertrain_vehicle.driver.driver import VehicleDriver
from hetertrain_vehicle.driver.interface import Driver
from hetertrain_vehicle.worker.class_share import ClassShare
from hetertrain_vehicle.worker.local_model import LocalModel
from hetertrain_vehicle.worker.worker import Worker


def plain_driver(
    context: AgentContext, state: NodeState, store: Store, link: Link
) -> VehicleDriver:
    """Return the driver of a plain job, whose first heartbeat and last will begin from ``state``.

    Raises:
        SettingsError: the owner allows only private jobs.
    """
    settings, choice = context.settings, context.choice
    if settings.plain_refusal:
        raise SettingsError(f"the vehicle refuses {settings.job}: {settings.plain_refusal}")
    outbox = Outbox(store, context.host.first_number())
    worker = Worker(
        node=settings.node,
        policy=SYNC_PRESETS["sap"],
        tier=TIERS[settings.tier],
        examples=0,
        layout="",
        next_seq=outbox.next_seq,
        local=LocalModel(new_memory),
        classes=ClassShare(is_allowed=settings.share_classes),
    )
    uplink = _uplink(
        context,
        Uplink,
        state,
        evaluation=EvaluationClient(new_memory),
        log_share=LogShare(last_lines if settings.share_log else None),
    )
    code = None if choice is None or context.owner_settings.task else choice.job
    return VehicleDriver(worker, uplink, outbox, link, context.trainer, context.log, code)


def private_driver(context: AgentContext, state: NodeState, store: Store, link: Link) -> Driver:
    """Return the driver of a private job. It takes from ``state`` what a private vehicle tells."""
    # Late: a plain agent stays without the privacy mechanism.
    from hetertrain_vehicle.private.driver import PrivateDriver
    from hetertrain_vehicle.private.uplink import PrivateUplink

    settings = context.settings
    state = restate(replace(state, follows=False, active=0), is_private=True)
    return PrivateDriver(
        _uplink(context, PrivateUplink, state),
        store,
        settings.privacy_budget(),
        link,
        context.trainer,
        context.log,
        first_seq=context.host.first_number(),
        plain_refusal=settings.plain_refusal,
        hides_timing=settings.is_pinned,
        new_memory=new_memory,
    )


def _uplink[U: Uplink](context: AgentContext, kind: type[U], state: NodeState, **more: Any) -> U:
    settings = context.settings
    return kind(
        state,
        TIERS[settings.tier],
        follows_link=settings.follow_link and not settings.limit_link,
        keeps_to_tier=settings.limit_link or not settings.follow_link,
        sign=_signer(context),
        is_assigned=bool(context.choice or settings.fleet_key or settings.record_signals),
        check=settings.verifier(),
        **more,
    )


def _signer(context: AgentContext) -> Sign | None:
    """Return what signs without ever blocking the agent's thread."""
    sign = context.settings.signer()
    if sign is None or not is_in_tpm(context.settings.tls_key_file):
        return sign
    from hetertrain_vehicle.link.background_signer import BackgroundSigner

    return BackgroundSigner(sign, context.log).sign
