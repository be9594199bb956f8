"""The manual's sizes and rates are those of the code."""

from __future__ import annotations

import argparse
import re

import pytest

from hetertrain._cli.broker_check import broker_load, load_check
from hetertrain._cli.broker_check.demand import demands
from hetertrain._cli.broker_check.property_check import PACKET_BYTES, PACKET_BYTES_MIN
from hetertrain_cloud.control.nodes import node_logs
from hetertrain_core.link.bursts import AHEAD_BYTES, BURST_BYTES
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.cell_status import PART_BYTES_MAX
from hetertrain_core.protocol.messages import RELEASES_MAX
from hetertrain_core.releases.release import MANIFEST_BYTES_MAX
from hetertrain_core.transport import mqtt
from tests.support.paths import ROOT

PAGE = "".join((ROOT / f"docs/{part}/brokers.md").read_text() for part in ("how-to", "reference"))


def table(flags: str) -> str:
    parser = argparse.ArgumentParser()
    broker_load.add_arguments(parser)
    request = broker_load.requested(parser.parse_args(flags.split()))
    assert request is not None
    rows = [f"| {k} | {v.sends} | {v.receives} |\n" for k, v in demands(request.fleet).items()]
    return f"| `{flags}` | sends a second | receives a second |\n|---|---|---|\n{''.join(rows)}"


def test_each_table_of_rates_follows_from_its_flags() -> None:
    tables = list(re.finditer(r"\| `(--vehicles [^`]+)` .*\n(?:\|.*\n)+", PAGE))

    assert len(tables) == PAGE.count("| sends a second |") > 0
    for found in tables:
        assert found[0] == table(found[1])


@pytest.mark.parametrize(
    "text",
    [
        f"whole packet | up to {PACKET_BYTES / 1024:g} KiB",
        f"its vehicles | up to {PART_BYTES_MAX >> 10} KiB",
        f"log excerpt | up to {node_logs.FRAME_BYTES_MAX >> 10} KiB",
        f"{RELEASES_MAX} releases with a manifest of up to {MANIFEST_BYTES_MAX >> 10} KiB",
        f"accepts a limit of {PACKET_BYTES_MIN >> 10} KiB",
        f"up to {BURST_BYTES >> 20} MiB, and the broker should queue {AHEAD_BYTES >> 20} MiB",
        f"publishes at most {mqtt.INFLIGHT_MAX} messages",
        f"{load_check.RATE_MAX.messages:,} messages and {load_check.RATE_MAX.bytes / 1e6:g} MB",
        f"{2 * load_check.PEERS} further connections",
        topics.burst("NAME"),
    ],
)
def test_the_page_has_the_codes_limits(text: str) -> None:
    assert text in " ".join(PAGE.split())
