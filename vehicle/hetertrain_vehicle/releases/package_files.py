"""The large files of a vehicle's packages, from which releases and corrected packages are rebuilt.

A job's release usually comes after its end, when its package is deleted. So such files stay in
``bases/SHA256`` for a while. They are only data there: no code is run from that folder.
"""

import os
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from hetertrain_core.releases.files.downloads import is_file_name
from hetertrain_core.releases.files.ways import BASE_BYTES_MIN, span_name
from hetertrain_vehicle.releases.installed_package import InstalledPackage

KEPT_BYTES_MAX, KEPT_SECONDS = 1 << 30, 90 * 86_400.0


class PackageFiles:
    """Those of one vehicle, whose folder is ``directory``. A disk that fails only costs traffic."""

    def __init__(self, directory: Path) -> None:
        self._packages, self._kept = directory / "packages", directory / "bases"
        self._listed: list[Path] = []
        self._found: dict[str, str] = {}

    def find(self) -> dict[str, str]:
        """Return each file's absolute path by its ``span_name``; the files are not verified."""
        with suppress(OSError):
            packages, kept = sorted(self._packages.glob("*.json")), self._kept_files()
            if packages + kept != self._listed:
                files = {path.name: path for path in kept}
                for checksums in packages:
                    files |= _large_files(checksums.with_suffix(""))
                self._found = {span_name(f): str(path.absolute()) for f, path in files.items()}
                self._listed = packages + kept
        return self._found

    def keep(self, package: Path) -> None:
        """Keep the large files of a package's folder, which is about to be deleted."""
        for file, path in _large_files(package).items():
            with suppress(OSError):
                self._kept.mkdir(exist_ok=True)
                (self._kept / file).unlink(missing_ok=True)
                os.link(path, self._kept / file)
                (self._kept / file).touch()

    def kept(self) -> dict[str, int]:
        """Return the sizes of the kept files by their SHA-256."""
        try:
            return {path.name: path.stat().st_size for path in self._kept_files()}
        except OSError:
            return {}

    def forget(self, files: Iterable[str]) -> None:
        """Delete those of these files that are kept."""
        for file in filter(is_file_name, files):
            with suppress(OSError):
                (self._kept / file).unlink()

    def forget_old(self) -> None:
        """Delete the kept files that are too old, and the oldest ones beyond the limit."""
        room = KEPT_BYTES_MAX
        with suppress(OSError):
            found = {path: path.stat() for path in self._kept_files()}
            for path in sorted(found, key=lambda path: -found[path].st_mtime):
                if found[path].st_size > room or found[path].st_mtime < time.time() - KEPT_SECONDS:
                    path.unlink()
                else:
                    room -= found[path].st_size

    def _kept_files(self) -> list[Path]:
        return sorted(path for path in self._kept.glob("*") if is_file_name(path.name))


def _large_files(package: Path) -> dict[str, Path]:
    found = {}
    with suppress(OSError, ValueError, TypeError):
        for name, file in InstalledPackage(package).checksums().items():
            if is_file_name(file) and (package / name).stat().st_size >= BASE_BYTES_MIN:
                found[file] = package / name
    return found
