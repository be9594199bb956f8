"""What share of a gateway's chain the cloud adds to the model.

A chain corrects the error of its base version, and so has everything else that was merged since.
Adding each correction in full would overshoot. A chain therefore gets its cell's share of the
fleet, but only as far as the others have left some of that correction to make.

The journal holds each share, so a replay does not depend on these rules.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

PASSING_MIN, PASSING_MAX = 1 / 16, 3.0
"""So many usual updates' length passes in any case, of a chain on a job's first version and on a
recent one. The second is what one clipped update may have."""
VERSIONS_MAX = 1024
"""Only so many versions with chains are remembered. An older one counts like any other version."""


@dataclass(frozen=True, slots=True)
class Chain:
    """A gateway's chain in the open version."""

    gateway: str
    base_version: int
    updates: int
    fleet_share: float
    """Its cell's share of the fleet's examples."""
    usual_share: float
    """The share of its move that is as long as one usual update."""


@dataclass(slots=True)
class ChainShares:
    """The shares that chains have had."""

    merged: dict[int, Mapping[str, float]] = field(default_factory=dict)
    """By the version that they made, the gateways' shares."""
    skips: list[tuple[int, int]] = field(default_factory=list)
    """The version numbers before and after each skip, between which the model has not changed."""

    def divide(self, chains: Iterable[Chain], version: int) -> dict[str, float]:
        """Return each gateway's share in the version after ``version``."""
        shares: dict[str, float] = {}
        for chain in chains:
            shares[chain.gateway] = self._share(chain, version, shares)
        return shares

    def _share(self, chain: Chain, version: int, beside: Mapping[str, float]) -> float:
        base = chain.base_version
        since = [shares for made, shares in self.merged.items() if made > base]
        skipped = sum(end - start for start, end in self.skips if start >= base)
        # The first versions after the base make most of a correction.
        rest = max(1 - (version - base - skipped - len(since)) / chain.updates, 0.0)
        made = 0.0
        cells: dict[str, float] = {}
        for shares in (*since, beside):
            # The gateway's own earlier chain is one that this one continues.
            for gateway in shares.keys() - {chain.gateway}:
                cells[gateway] = max(cells.get(gateway, 0.0), shares[gateway])
            made += sum(share for gateway, share in shares.items() if gateway != chain.gateway)
        # A short move always passes, or a rarely connected cell would never count. The older the
        # model was at the base, the more of the move is the cell's own, and not a common error.
        age = base / max(version, 1)
        updates = max(PASSING_MIN, PASSING_MAX * age * age * age)
        left = max((1 - made) * rest * rest * rest, updates * chain.usual_share)
        return max(0.0, min(chain.fleet_share, left, 1 - sum(sorted(cells.values()))))

    def note(self, version: int, shares: Mapping[str, float]) -> None:
        """Remember the shares of a new version, if it has chains."""
        if shares:
            self.merged[version] = dict(shares)
            if len(self.merged) > VERSIONS_MAX:
                del self.merged[next(iter(self.merged))]

    def skip(self, before: int, after: int) -> None:
        """Note that the same model has a later number."""
        self.skips = [*self.skips, (before, after)][-VERSIONS_MAX:]

    def to_plain(self) -> dict[str, Sequence[Any]]:
        """Return the state as plain data."""
        return {"merged": list(self.merged.items()), "skips": list(self.skips)}

    @classmethod
    def from_plain(cls, plain: Mapping[str, Sequence[Any]]) -> ChainShares:
        """Rebuild from ``to_plain``; a snapshot of up to 0.8.0 gives an empty mapping."""
        skips = [(before, after) for before, after in plain.get("skips", ())]
        return cls(dict(plain.get("merged", ())), skips)
