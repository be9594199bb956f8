"""Commands of the edge gateway."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import Any

from hetertrain._cli import Command, enrol_command
from hetertrain._cli.broker_command import BROKER_RENEW
from hetertrain._cli.doctor.run import Check, doctor_command
from hetertrain_core.base.config import Settings

NEEDS = ("iotcore",)


def run_edge(arguments: argparse.Namespace) -> int:
    """Be the gateway of one cell until stopped."""
    from hetertrain_edge.service import EdgeService

    log_flags = ["--log-level", arguments.log_level, *(["--log-json"] * arguments.log_json)]
    return EdgeService(arguments.settings, log_flags).run()


def run_cell(arguments: argparse.Namespace) -> int:
    """Be one shard until stopped."""
    from hetertrain_edge.shard.service import CellService

    return CellService(arguments.settings, arguments.log_level, logs_json=arguments.log_json).run()


def _cell_settings() -> type[Settings]:
    from hetertrain_edge.shard.settings import CellSettings

    return CellSettings


def _settings() -> type[Settings]:
    from hetertrain_edge.service import EdgeSettings

    return EdgeSettings


def _checks(settings: Any) -> Sequence[Check]:
    from hetertrain_edge.checks import edge_checks

    return edge_checks(settings)


COMMANDS = (
    enrol_command("gateway"),
    Command(
        name="gateway",
        help="run a gateway until stopped",
        run=run_edge,
        settings=_settings,
    ),
    Command(
        name="shard",
        help="run a shard (a broker and its gateways) in a data centre or a depot until stopped",
        run=run_cell,
        settings=_cell_settings,
    ),
    BROKER_RENEW,
    doctor_command("gateway", _settings, _checks),
)
