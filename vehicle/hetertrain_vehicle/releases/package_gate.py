"""Decides from a package's first kilobytes whether the vehicle fetches the rest.

A missing library refuses the package. A budget only holds it, and what has come stays: the next
link, or the next month, may have room.
"""

import math
import shutil
from contextlib import suppress
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

from hetertrain_core.base.reasons import Code, Coded
from hetertrain_core.base.text import first_of
from hetertrain_core.protocol.exchanges.files import PIECE_BYTES_MAX
from hetertrain_core.releases.files.downloads import PART, Downloads
from hetertrain_core.releases.files.ways import span_name
from hetertrain_core.releases.packages.package_outline import Libraries, Outline, read_outline
from hetertrain_vehicle.releases.package_files import PackageFiles
from hetertrain_vehicle.rules.budgets import BudgetLedger
from hetertrain_vehicle.settings import VehicleSettings

FIRST_BYTES = 1 << 14
"""So much is asked for at a time until the outline has come."""
RECHECK_SECONDS = 10.0
"""Between two checks of a package's libraries, each of which reads their metadata."""


@dataclass(frozen=True, slots=True)
class PackageDecision:
    """What the vehicle does about a package now."""

    next_bytes: int | None = 0
    """The most to ask for next; None: the file is no package."""
    missing: Libraries | None = None
    """The package's libraries, if the vehicle lacks any of them."""
    held_by: str = ""
    """The budget that the package would exceed."""


class PackageGate:
    """Paces the packages among one vehicle's downloads; the agent's thread owns it."""

    def __init__(
        self, settings: VehicleSettings, downloads: Downloads, ledger: BudgetLedger
    ) -> None:
        self._settings, self._downloads, self._ledger = settings, downloads, ledger
        self._bases = PackageFiles(settings.directory)
        self._lacks_libraries: dict[str, bool] = {}
        self._recheck_at = 0.0

    def admit(self, packages: list[str], network: str, now: float) -> dict[str, PackageDecision]:
        """Judge the packages that are wanted, and limit their downloads accordingly."""
        if now >= self._recheck_at:
            self._lacks_libraries, self._recheck_at = {}, now + RECHECK_SECONDS
        found = {name: self._judge(name, network, now) for name in packages}
        self._downloads.pace(
            {n: a.next_bytes for n, a in found.items() if a.next_bytes is not None}
        )
        return found

    def _judge(self, package: str, network: str, now: float) -> PackageDecision:
        file = self._downloads.find(package) or self._downloads.folder / f"{package}{PART}"
        if (read := read_outline(file)) is None:
            return PackageDecision(FIRST_BYTES)
        size_bytes, outline = read
        if (rest_bytes := size_bytes - _size_of(file)) < 0:
            return PackageDecision(None)
        if package not in self._lacks_libraries:
            self._lacks_libraries[package] = bool(missing_libraries(outline))
        if self._lacks_libraries[package]:
            return PackageDecision(missing=outline)
        own = self._bases.find()
        own_bytes = sum(num for name, num in outline.large_files.items() if span_name(name) in own)
        damaged = (self._settings.directory / "packages" / package).rglob("*")
        disk_bytes = rest_bytes + size_bytes - sum(map(_size_of, damaged))
        link_bytes = math.ceil((rest_bytes - own_bytes) * outline.travelling_share(rest_bytes))
        if short := self._disk_shortage(disk_bytes, outline, now):
            why = f"needs {math.ceil(2 * size_bytes / (1 << 20))} MiB to install, more than {short}"
        elif budget := self._ledger.exceeded_by(link_bytes, network):
            why = f"is larger than what {budget} leave for training"
        else:
            return PackageDecision(PIECE_BYTES_MAX)
        text = f"the package of {size_bytes / 1e6:.1f} MB {why}"
        return PackageDecision(held_by=Coded.of(Code.BUDGET, text))

    def _disk_shortage(self, num_bytes: int, outline: Outline, now: float) -> str:
        """Name the limit that so many further bytes exceed, after deleting what can be spared."""
        rooms = {"disk_mib leaves": self._ledger.room_bytes(now)}
        if not self._settings.is_pinned:  # The free space depends on the data.
            with suppress(OSError):
                rooms["the disk has free"] = shutil.disk_usage(self._settings.directory).free
        kept, limit = self._bases.kept(), min(rooms, key=rooms.__getitem__)
        spare = {name: num for name, num in kept.items() if name not in outline.large_files}
        # The package's own kept files are deleted before it is unpacked.
        lacking = num_bytes - (sum(kept.values()) - sum(spare.values())) - rooms[limit]
        if 0 < lacking <= sum(spare.values()):
            self._bases.forget(spare)
        return limit if lacking > 0 else ""


def missing_libraries(needed: Libraries) -> str:
    """Say which libraries this vehicle lacks or cannot run, without importing any; empty: none."""
    if needed.requirements or needed.bundled:
        from hetertrain_core.releases.packages.libraries import (
            unmet,  # Other agents do without its memory.
        )

        if found := unmet(needed):
            return first_of(found, 3, "; ")
    missing = []
    for name in needed.libraries:
        with suppress(ValueError):  # It is loaded, and has no specification.
            if find_spec(name) is None:
                missing.append(name)
    return f"{', '.join(missing)} {'are' if missing[1:] else 'is'} missing" if missing else ""


def _size_of(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0
