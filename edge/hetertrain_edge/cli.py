"""Commands of the edge gateway."""

import argparse
from collections.abc import Sequence
from typing import Any

from hetertrain._cli import Command, enrol_command
from hetertrain._cli.broker_command import BROKER_RENEW
from hetertrain._cli.doctor.run import DoctorCheck, doctor_command
from hetertrain_core.base.config import Settings

NEEDS = ("iotcore",)


def run_gateway(arguments: argparse.Namespace) -> int:
    """Be the gateway of one cell until stopped."""
    from hetertrain_edge.service import GatewayService

    log_flags = ["--log-level", arguments.log_level, *(["--log-json"] * arguments.log_json)]
    return GatewayService(arguments.settings, log_flags).run()


def run_shard(arguments: argparse.Namespace) -> int:
    """Be one shard until stopped."""
    from hetertrain_edge.shard.service import ShardService

    return ShardService(arguments.settings, arguments.log_level, logs_json=arguments.log_json).run()


def _shard_settings() -> type[Settings]:
    from hetertrain_edge.shard.settings import ShardSettings

    return ShardSettings


def _settings() -> type[Settings]:
    from hetertrain_edge.service import GatewaySettings

    return GatewaySettings


def _checks(settings: Any) -> Sequence[DoctorCheck]:
    from hetertrain_edge.checks import gateway_checks

    return gateway_checks(settings)


COMMANDS = (
    enrol_command("gateway"),
    Command(
        name="gateway",
        help="run a gateway until stopped",
        run=run_gateway,
        settings=_settings,
    ),
    Command(
        name="shard",
        help="run a shard (a broker and its gateways) in a data centre or a depot until stopped",
        run=run_shard,
        settings=_shard_settings,
    ),
    BROKER_RENEW,
    doctor_command("gateway", _settings, _checks),
)
