"""What the processes of a private job share beside a ``World``: options, key holder and ledger."""

import hashlib
from functools import partial
from pathlib import Path
from typing import Any

from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import carries, unpack_as
from hetertrain_core.protocol.messages import Verdict
from hetertrain_lab.sim.private.invariants import ReportLedger
from hetertrain_lab.sim.private.key_holder import SimulatedKeyHolder
from hetertrain_lab.sim.scenario import Scenario
from hetertrain_lab.sim.world import World


def sign(name: str, data: bytes) -> tuple[bytes, bytes]:
    """Stand in for a party's signature and certificate: a report's must survive its gateway."""
    return hashlib.sha256(name.encode() + data).digest(), name.encode()


def check(
    signer: str, _role: str | None, data: bytes, signature: bytes, certificate: bytes
) -> bool:
    """Verify what ``sign`` made."""
    return (signature, certificate) == sign(signer, data)


class PrivateWorld(World):
    """The world of a private job."""

    def __init__(
        self, scenario: Scenario, seed: int, directory: Path, num_vehicles: int, *, is_checked: bool
    ) -> None:
        super().__init__(scenario, seed, directory, num_vehicles, is_checked=is_checked)
        assert self.options.privacy is not None, "the job is private"
        self.broker.has_secrets = True
        self.write_meter = None  # It would miss the privacy ledgers, which are in memory.
        self.ledger = ReportLedger(self.options.privacy.training_epsilon)
        self.key_holder = SimulatedKeyHolder(self, self.ledger)

    def credentials(self, name: str) -> dict[str, Any]:
        """Return a party's ``sign`` and ``check``."""
        return {"sign": partial(sign, name), "check": check}

    def disk_lost(self, name: str) -> None:
        """What only that disk knew may be lost, and nothing else."""
        super().disk_lost(name)
        is_cloud = name == topics.CLOUD_CELL
        self.ledger.forgive(
            {node for node, cells in self.visited.items() if is_cloud or name in (node, *cells)}
        )
        self.ledger.forget_budget(name)

    def _delivered(self, client_id: str, topic: str, frame: bytes) -> None:
        if client_id in self.visited and topic.endswith("/in") and carries(frame, Verdict):
            self.ledger.answered(unpack_as(Verdict, frame), self.clock.now)
