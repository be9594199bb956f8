"""What the cloud believes of the names and numbers that gateways relay.

A vehicle that roams may offer one update in two cells, so ``Seen`` has the numbers from all routes.
But a gateway can name any number, also the next one of a vehicle elsewhere. A relayed number
therefore makes a duplicate only of an update with the same examples, steps and norm, which nobody
knows without having received that update.

These fingerprints are kept while updates may start from their base version. Older work, and work
that the vehicle has overtaken with a later update to the cloud, is judged by its number alone.
"""

import hashlib
import struct
from base64 import b64decode, b64encode
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice, starmap
from typing import Any

from hetertrain_core.aggregation.gate import Seen
from hetertrain_core.aggregation.update import Contribution
from hetertrain_core.protocol.messages import CELL_NODES_MAX, Update

FINGERPRINTS_MAX = 1 << 18
"""Of all gateways together; they take 4 MiB beside a checkpoint. Beyond that, the gateway with the
most gives up its oldest, and such an update counts again if it comes by a second route."""
_SEVERAL = ""
"""Stands for more than one gateway."""
_PAIR = struct.Struct("8s4s")


@dataclass(slots=True)
class RelayedNumbers:
    """Which numbers in ``Seen`` rest on a gateway's word, and what it said of those updates."""

    _nodes: dict[str, tuple[int, str]] = field(default_factory=dict)
    """By node, the number up to which ``Seen`` is trusted, and the gateway that named it."""
    _fingerprints: dict[str, dict[int, dict[bytes, bytes]]] = field(default_factory=dict)
    """By gateway, base version, and digest of node and number."""
    _open: dict[str, set[str]] = field(default_factory=dict)
    """By gateway, its nodes in the open version."""

    def has_room(self, gateway: str, nodes: Iterable[str]) -> bool:
        """Tell whether a gateway may add these nodes to the open version."""
        present = self._open.get(gateway, set())
        return len(present) + len(set(nodes) - present) <= CELL_NODES_MAX

    def cells(self) -> dict[str, set[str]]:
        """Return each gateway's nodes in the open version."""
        return dict(self._open)

    def doubts(self, sender: str, node: str, seq: int) -> bool:
        """Tell whether a gateway other than ``sender`` may have invented a number."""
        trusted, gateway = self._nodes.get(node, (seq, sender))
        return seq > trusted and gateway != sender

    def has_merged(self, sender: str, work: Update | Contribution, norm: float) -> bool:
        """Tell whether a gateway has delivered this very update, or ``sender`` one of its number.

        The latter leaves a gateway a single guess at a fingerprint.
        """
        key, fingerprint = _digests(work, norm)
        for gateway, bases in self._fingerprints.items():
            found = bases.get(work.base_version, {}).get(key)
            if found is not None and (found == fingerprint or gateway == sender):
                return True
        return False

    def name(self, gateway: str, nodes: Iterable[str], seen: Seen) -> None:
        """Note that a gateway speaks for these nodes, before their numbers enter ``seen``."""
        for node in nodes:
            trusted, before = self._nodes.get(node) or (seen.newest(node), gateway)
            self._nodes[node] = trusted, gateway if before == gateway else _SEVERAL

    def confirm(self, node: str, seq: int) -> None:
        """Note a number that its own node has delivered."""
        if node in self._nodes:
            trusted, gateway = self._nodes[node]
            self._nodes[node] = max(trusted, seq), gateway

    def add(self, gateway: str, items: Iterable[Contribution]) -> None:
        """Note the updates that a gateway has added to the open version."""
        bases = self._fingerprints.setdefault(gateway, {})
        for item in items:
            key, fingerprint = _digests(item, item.norm)
            bases.setdefault(item.base_version, {})[key] = fingerprint
            self._open.setdefault(gateway, set()).add(item.node)

    def begin_version(self, bases: Container[int]) -> None:
        """Begin the next version, whose updates may start from ``bases``."""
        self._open.clear()
        kept = self._fingerprints = {
            gateway: recent
            for gateway, known in self._fingerprints.items()
            if (recent := {base: each for base, each in known.items() if base in bases})
        }
        counts = {gateway: sum(map(len, kept[gateway].values())) for gateway in sorted(kept)}
        while (excess := sum(counts.values()) - FINGERPRINTS_MAX) > 0:
            gateway = max(counts, key=counts.__getitem__)
            oldest = kept[gateway].pop(base := min(kept[gateway]))
            counts[gateway] -= min(excess, len(oldest))
            if len(oldest) > excess:
                kept[gateway][base] = dict(islice(oldest.items(), excess, None))

    def to_plain(self) -> dict[str, Any]:
        """Return the state after a cut as plain data."""
        fingerprints = [
            (gateway, base, b64encode(b"".join(starmap(_PAIR.pack, each.items()))).decode())
            for gateway, bases in self._fingerprints.items()
            for base, each in bases.items()
        ]
        return {"nodes": dict(self._nodes), "fingerprints": sorted(fingerprints)}

    @classmethod
    def from_plain(cls, plain: Mapping[str, Any]) -> RelayedNumbers:
        """Rebuild from ``to_plain``."""
        relayed = cls({node: (seq, gateway) for node, (seq, gateway) in plain["nodes"].items()})
        for gateway, base, text in plain["fingerprints"]:
            pairs = _PAIR.iter_unpack(b64decode(text))
            relayed._fingerprints.setdefault(gateway, {})[base] = dict(pairs)
        return relayed


def _digests(work: Update | Contribution, norm: float) -> tuple[bytes, bytes]:
    """Return an update's key and fingerprint. All machines and releases compute the same norm."""
    key = hashlib.blake2b(f"{work.node} {work.seq}".encode(), digest_size=8)
    content = hashlib.blake2b(struct.pack("<qqd", work.examples, work.steps, norm), digest_size=4)
    return key.digest(), content.digest()
