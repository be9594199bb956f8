"""Both ends of a file's download, without a broker."""

from __future__ import annotations

import random

from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.releases.files.downloads import Downloads
from hetertrain_core.releases.files.file_server import FileServer
from hetertrain_core.releases.packages.packages import digest_of

CONTENT = random.Random(1).randbytes(1_000_000)
NAME = digest_of(CONTENT)


def uplink(node: str = "car", cell: str = "cloud", tier: str = "t1") -> Uplink:
    state = NodeState(node=node, job="job", cell=cell, tier=tier, role="vehicle", is_online=True)
    made = Uplink(state, TIERS[tier])
    made.connected(0.0)
    return made


class Wire:
    """Carries frames, and loses some."""

    def __init__(self, loss: float = 0.0) -> None:
        self.frames: list[Outgoing] = []
        self.chance, self.loss = random.Random(2), loss
        self.num_bytes = 0

    def publish(self, outgoing: tuple[Outgoing, ...]) -> None:
        self.frames += outgoing
        self.num_bytes += sum(len(each.frame) for each in outgoing)

    def take(self) -> list[Outgoing]:
        frames, self.frames = self.frames, []
        return [frame for frame in frames if self.chance.random() >= self.loss]


def fetch(made: Downloads, node: Uplink, server: FileServer, wire: Wire, rounds: int = 9999) -> int:
    """Let a node and a server speak; return how many rounds the download took."""
    now = 0.0
    for number in range(rounds):
        if made.find(NAME) is not None:
            return number
        now = max(now, made.wakes_at(node)) if made.wakes_at(node) < float("inf") else now
        for asked in made.tick(node, now):
            server.receive(asked.topic, asked.frame)
        for frame in wire.take():
            assert made.take(frame.frame, now)
            if frame.token is not None:
                server.delivered(frame.token)
        server.disconnected()  # Where the last frame of an answer was lost.
    return rounds


class South(Wire):
    """A cell's link."""

    bytes_up = bytes_down = 0

    def resubscribe(self, subscriptions: tuple[str, ...]) -> None:
        del subscriptions
