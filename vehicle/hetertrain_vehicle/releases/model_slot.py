"""One job's models on a vehicle's disk::

    current -> DIGEST    what the vehicle's program reads; replaced by a rename
    shadow -> DIGEST     a candidate or the previous release, which the program may run beside it
    DIGEST/              a release: its manifest and files; the one before stays beside it
    DIGEST/.activated    it has been ``current``, which a mere shadow never has
    DIGEST.tmp/          one that is being put together
    state.json, .copy    verdicts and recalls (``release_state``)
    reports              what the program has measured (``hetertrain._inference.released``)
    interfaces.json      what the program can run (``hetertrain_core.releases.fit``)
    calibration          what the program has fitted (``calibration.regression``)
    pending, -journal    outputs that await their truth (``scoring.pending_file``)
    scored               the name of the scored output (``scoring.scored_output``)

So whatever moment a power cut chooses, ``current`` leads to a whole release.
"""

import hashlib
import os
import re
import shutil
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from pydantic import ValidationError

from hetertrain._inference.released import (
    CALIBRATION,
    CURRENT,
    MANIFEST,
    PENDING,
    PENDING_JOURNAL,
    REPORTS,
    SCORED,
)
from hetertrain_core.base.errors import PayloadError
from hetertrain_core.releases.files.difference import unpack_file
from hetertrain_core.releases.files.ways import span_name
from hetertrain_core.releases.fit import FILE as INTERFACES
from hetertrain_core.releases.release import SHADOW, Manifest
from hetertrain_core.storage.files import sha256_of, sync
from hetertrain_core.storage.modes import ENTERED
from hetertrain_vehicle.releases.installation import Install
from hetertrain_vehicle.releases.progress import DiskContents

TEMPORARY = ".tmp"
ACTIVATED = ".activated"
"""No file of a release can have this name."""
READABLE, WRITTEN = 0o644, 0o666
"""The vehicle's program may be another user's. The folder above says who may come in."""
PROGRAMS_FILES = REPORTS, CALIBRATION, PENDING, PENDING_JOURNAL, SCORED, INTERFACES
_DIGEST = re.compile("[0-9a-f]{64}")


class ModelSlot:
    """The place of one job's models."""

    def __init__(self, folder: Path, formats: Collection[str] = ()) -> None:
        """A release is whole with the files of these ``formats``; empty: with all."""
        self.folder, self._formats = folder, formats

    @property
    def current(self) -> str:
        """The release at work; empty: none is."""
        return self._linked(CURRENT)

    def _linked(self, link: str) -> str:
        with suppress(OSError):
            name = (self.folder / link).readlink().name
            return name if _DIGEST.fullmatch(name) else ""
        return ""

    def verify(self) -> DiskContents:
        """Compare every release with its manifest, and that with its name. Raises ``OSError``."""
        names = sorted(path.name for path in self.folder.iterdir()) if self.folder.exists() else []
        folders = [name for name in names if _DIGEST.fullmatch(name.removesuffix(TEMPORARY))]
        whole, files = {}, dict[str, str]()
        for name in folders:
            if (manifest := self._manifest(name)) is not None:
                paths = {f"{name}/{key}": file.sha256 for key, file in manifest.files.items()}
                intact = [path for path in paths if sha256_of(self.folder / path) == paths[path]]
                files |= {paths[path]: path for path in intact}
                if len(intact) == len(paths):
                    whole[name] = manifest
        if whole and not set(PROGRAMS_FILES) <= set(names):  # An older agent installed them.
            with suppress(OSError):
                self._make_programs_files()
        current, shadow = self.current, self._linked(SHADOW)
        marks = {name: self.folder / name / ACTIVATED for name in whole}
        if current in marks and not marks[current].exists():
            with suppress(OSError):  # Its trial says the same, unless the state is lost too.
                marks[current].touch(READABLE)
        activated = frozenset(name for name, mark in marks.items() if mark.exists())
        return DiskContents(current, whole, files, frozenset(folders), shadow, activated)

    def _manifest(self, release: str) -> Manifest | None:
        with suppress(OSError, ValidationError):
            content = (self.folder / release / MANIFEST).read_bytes()
            if hashlib.sha256(content).hexdigest() == release:
                return Manifest.model_validate_json(content).only(self._formats)
        return None

    def install(self, wanted: Install, fetched: Path) -> None:
        """Put a release together, or repair it, of what was ``fetched`` into a folder.

        Raises:
            OSError: the disk is full or broken.
            PayloadError: a file does not match the manifest.
        """
        if MANIFEST in wanted.offer.manifest.files:
            # The manifest would be written through a hard link, into a file of the release in use.
            raise PayloadError(f"a release's own file cannot be called {MANIFEST}")
        final = self.folder / wanted.offer.name
        target = final.with_suffix(TEMPORARY)
        shutil.rmtree(target, ignore_errors=True)
        target.mkdir(parents=True)
        self._assemble(wanted, fetched, target)
        self._make_programs_files()
        for folder in (target, self.folder):
            folder.chmod(ENTERED)
        sync(target)
        if final.is_dir():  # ``current`` may lead here, so the folder must never be missing.
            for path in sorted(target.iterdir()):
                path.replace(final / path.name)
            sync(final)
            shutil.rmtree(target)
        else:
            target.rename(final)
        sync(self.folder)

    def _make_programs_files(self) -> None:
        """Make the files that the program writes to, because it may be unable to create them."""
        for path in (self.folder / name for name in PROGRAMS_FILES):
            if path.is_symlink():  # Its target is the program's own.
                continue
            if not path.exists():
                path.touch()
            with suppress(PermissionError):  # The program has made it, and so can write to it.
                path.chmod(WRITTEN)

    def _assemble(self, wanted: Install, fetched: Path, target: Path) -> None:
        here = {file: self.folder / path for file, path in wanted.here.items()}
        files = wanted.offer.manifest.files
        own = {span_name(file.sha256): target / name for name, file in files.items()}
        later = {file for file, (base, _) in wanted.packed.items() if base in own}
        for name, file in sorted(files.items(), key=lambda each: each[1].sha256 in later):
            path = target / name
            if file.sha256 in here and file.sha256 not in wanted.packed:
                _reuse(here[file.sha256], path, may_link=not _is_onnx_data(name, files))
            elif file.sha256 in wanted.packed:
                base, source = wanted.packed[file.sha256]
                known = None if base is None else here.get(base) or own[base]
                if known is not None and not known.exists():
                    raise PayloadError(f"the base of {name} is missing")
                unpack_file(fetched / source, known, path, file.bytes)
            if sha256_of(path) != file.sha256:
                raise PayloadError(f"{name} does not match the manifest")
            path.chmod(READABLE)
            sync(path)
        (target / MANIFEST).write_bytes(wanted.offer.text)
        (target / MANIFEST).chmod(READABLE)
        sync(target / MANIFEST)

    def choose(self, release: str, link: str = CURRENT) -> None:
        """Point ``link`` at a release that is here; empty: remove it. Raises ``OSError``."""
        draft = self.folder / f"{link}{TEMPORARY}"
        draft.unlink(missing_ok=True)
        if release:
            draft.symlink_to(release)
            draft.replace(self.folder / link)
        else:
            (self.folder / link).unlink(missing_ok=True)
        sync(self.folder)

    def delete(self, folders: Iterable[str]) -> None:
        """Delete folders of releases. Raises ``OSError``."""
        for name in sorted(folders):
            shutil.rmtree(self.folder / name)


def _is_onnx_data(name: str, files: Collection[str]) -> bool:
    """Tell whether a graph may refer to a file: ``onnx.load`` refuses one with two hard links."""
    return not name.endswith(".onnx") and any(each.endswith(".onnx") for each in files)


def _reuse(source: Path, path: Path, *, may_link: bool) -> None:
    if may_link:
        os.link(source, path)
        return
    with source.open("rb") as old, path.open("wb") as new:
        shutil.copyfileobj(old, new)
