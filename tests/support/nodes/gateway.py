"""A gateway with its stores, and no broker."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np

from hetertrain_core.base.logging import silent_logger
from hetertrain_core.learning.policy import SYNC_PRESETS, JobConfig, Statistics, WeightPolicy
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import Begin, Chunk, Verdict
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.protocol.transfer import content_digest
from hetertrain_core.transport import mqtt
from hetertrain_edge.driver import GatewayDriver
from tests.support.builders import LAYOUT, SIZE, SilentLink, make_state, make_update

CONFIG = JobConfig(
    layout=LAYOUT, policy=SYNC_PRESETS["sap"], weights=WeightPolicy(), statistics={}, run_id="run"
)
USUAL = Statistics(400)


class Gateway:
    """A gateway whose cell and cloud are the test."""

    def __init__(
        self,
        directory: Path,
        local_after_seconds: float | None = None,
    ) -> None:
        self.north, self.south = SilentLink(), SilentLink()
        self.driver = GatewayDriver(
            uplink=Uplink(make_state("edge", role="edge", tier="t4"), TIERS["t4"]),
            downlink=Downlink("fleet", "edge"),
            directory=directory,
            first_seq=1,
            north=self.north,
            south=self.south,
            log=silent_logger(),
            local_after_seconds=local_after_seconds,
        )
        self.driver.recover(0.0)
        self.driver.take("north", mqtt.Connected(), 0.0)

    def give_version(self, version: int, now: float, config: JobConfig = CONFIG) -> None:
        config = replace(config, statistics={version: USUAL})
        vector = np.full(SIZE, version, np.float32)
        model = Model(Checkpoint(version, vector, np.empty(0, np.int64)), config)
        self.driver._take_model(model, now)
        self.driver.tick(now)

    def send(self, node: str, seq: int, base_version: int, now: float) -> None:
        """Send an update of the cell."""
        update = replace(make_update(node, seq, base_version=base_version), run_id="run")
        content = pack(update)
        digest = content_digest(content)
        begin = Begin(
            node=node, seq=seq, size_bytes=len(content), chunk_bytes=1 << 16, digest=digest
        )
        topic = topics.up("fleet", "edge", "t1", node)
        for frame in (pack(begin), pack(Chunk(node=node, seq=seq, index=0, payload=content))):
            self.driver.take("south", mqtt.Received(topic, frame), now)
        self.driver.tick(now)

    def settle(self, outcome: str, now: float) -> None:
        """Send the cloud's verdict on the partial that is on its way."""
        message = Verdict(node="edge", seq=self.driver.offered, outcome=outcome)
        self.driver.take("north", mqtt.Received(topics.inbox("edge"), pack(message)), now)
        self.driver.tick(now)

    def verdicts(self) -> list[tuple[str, int, str]]:
        """Return what the cell heard of its updates."""
        messages = [unpack(item.frame) for item in self.south.sent]
        said = [message for message in messages if isinstance(message, Verdict)]
        return [(each.node, each.seq, each.outcome) for each in said]

    def forwarded(self) -> int:
        """Count the partials that the cloud was offered."""
        said = [unpack(item.frame) for item in self.north.sent]
        seqs = [message.seq for message in said if isinstance(message, Begin)]
        return len(set(seqs))
