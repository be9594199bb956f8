"""A task's code on a vehicle's disk: the folder ``DIGEST``, and ``DIGEST.json`` with the SHA-256 of
each file as the signed archive had it.
"""

import hashlib
import json
import shutil
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from hetertrain_core.base.folders import module_files
from hetertrain_core.releases.packages.package_outline import OUTLINE, Libraries
from hetertrain_core.storage.files import write_whole


@dataclass(frozen=True, slots=True)
class InstalledPackage:
    """The place of one package, which may not have come yet."""

    folder: Path

    @property
    def _checksums(self) -> Path:
        return self.folder.with_suffix(".json")

    @property
    def has_checksums(self) -> bool:
        """False also after an interrupted installation, or one by an agent that wrote none."""
        return self._checksums.exists()

    @property
    def was_accepted(self) -> bool:
        """Whether this vehicle has checked the package's signature and installed it before."""
        return self.has_checksums or self.folder.is_dir()

    def install(self, archive: bytes | memoryview | Path) -> None:
        """Unpack an archive, or a package's file, in place of whatever is there.

        Raises:
            StoreError: the disk is full or broken.
            TaskError: the archive cannot be unpacked.
        """
        from hetertrain_core.releases.packages.packages import (
            unpack_archive,  # late, as in check_trust
        )

        if self.has_checksums:  # A repair then needs no room for a third copy.
            shutil.rmtree(self.folder, ignore_errors=True)
        checksums = unpack_archive(archive, self.folder)
        write_whole(self._checksums, (json.dumps(checksums).encode(),))

    def checksums(self) -> dict[str, str]:
        """Return each file's SHA-256 by its relative path.

        Raises:
            OSError, TypeError, ValueError: they are missing or damaged.
        """
        return dict(json.loads(self._checksums.read_bytes()))

    def libraries(self) -> Libraries:
        """Return the libraries that its outline names, if it has one."""
        with suppress(OSError, ValueError):
            return Libraries.model_validate_json((self.folder / OUTLINE).read_bytes())
        return Libraries()

    def against_task(self, task: str) -> str:
        """Say why ``module:Class`` may not run with this package; empty: the package has it.

        The cloud names the task, and the publisher's signature covers only the package's files.
        """
        module = task.partition(":")[0]
        with suppress(OSError, TypeError, ValueError):  # That is ``damage``, and is repaired.
            if module_files(module).isdisjoint(self.checksums()):
                return f"task_unsupported: {module} is not a module of the job's package"
        return ""

    def damage(self) -> str:
        """Read every file, and say how the folder differs from the archive; empty: it does not."""
        try:
            expected = self.checksums()
            files = (path for path in self.folder.rglob("*") if path.is_file())
            found = {path.relative_to(self.folder).as_posix(): _sha256(path) for path in files}
        except OSError as error:
            return f"it cannot be read: {error.strerror}"
        except ValueError, TypeError:
            return "its checksums cannot be read"
        for name, checksum in expected.items():
            if found.pop(name, None) != checksum:
                return f"{name!r} is changed or missing"
        return f"{min(found)!r} does not belong to it" if found else ""


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
