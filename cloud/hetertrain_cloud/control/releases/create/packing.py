"""Packs a release's files for their way to vehicles, and says what a vehicle downloads of them."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from hetertrain._export import WEIGHTS
from hetertrain_cloud.control.db.tables import Json
from hetertrain_cloud.control.releases.create.spans import find_spans
from hetertrain_cloud.store.file_store import FileStore, store_file
from hetertrain_core.base.errors import StoreError, TaskError
from hetertrain_core.releases.files.difference import pack_file
from hetertrain_core.releases.files.ways import BASE_BYTES_MIN, Way, choose_ways, span_name
from hetertrain_core.releases.packages.private_files import refuse_secrets
from hetertrain_core.releases.release import FILES_MAX, ReleaseFile, files_of
from hetertrain_core.storage.files import sha256_of

WORTHWHILE = 0.9
"""A difference is offered where it is no more than this share of the whole file."""
OLDER_SHARE = 0.5
"""The same for releases before the last, which few vehicles still have."""
PACKAGE_BASES_MAX = 4
Files = Mapping[str, ReleaseFile]


class Packing:
    """The files of one release. The store keeps each under its SHA-256, as it is and packed: whole,
    and as differences to earlier releases, to the package's files, and to the release's weights.
    """

    def __init__(
        self, exported: Path, store: FileStore, earlier: Sequence[Files], code: Path | None = None
    ) -> None:
        """Pack the folder ``exported``. ``earlier``: the files of the releases that vehicles may
        have, the likeliest first. ``code``: the folder of the job's package.

        Raises:
            OSError, StoreError: the disk is full or broken.
            PrivateFileError: the task has exported a secret.
            TaskError: the task has exported nothing, or more than plain files.
        """
        self._store, self._earlier, self._work = store, earlier, exported.parent / "packed"
        self._sizes: dict[str, int] = {}
        self._package = _largest_files(code) if code is not None and code.exists() else {}
        self.files: dict[str, ReleaseFile] = {}
        for path in sorted(exported.iterdir()):
            if not path.is_file() or path.is_symlink():
                raise TaskError(f"the task exports {path.name}, which is not a plain file")
            refuse_secrets({path.name: path}, "Leave it out of the task's export")
            plain = store_file(path, store)
            self.files[path.name] = ReleaseFile(sha256=plain, bytes=path.stat().st_size)
        if not self.files:
            raise TaskError("the task exports nothing")
        main = WEIGHTS if WEIGHTS in self.files else max(self.files, key=self._bytes_of)
        self.ways: list[Way] = []
        for name in self.files:
            others = dict(self._package)
            if self.files[name] != self.files[main]:
                others[self.files[main].sha256] = exported / main
            self.ways += self._ways(exported / name, others)

    def _bytes_of(self, name: str) -> int:
        return self.files[name].bytes

    def _ways(self, path: Path, others: Mapping[str, Path]) -> list[Way]:
        """Return the whole file, and then its differences, the smallest last."""
        file = self.files[path.name].sha256
        whole = self._keep(pack_file(path, None, self._work))
        found = dict(self._differences(path, others, self._sizes[whole]))
        room = 2 * FILES_MAX // len(self.files) - 1  # Of ``Release.packed``.
        bases = sorted(list(found)[:room], key=lambda base: -self._sizes[found[base]])
        return [(file, None, whole), *((file, base, found[base]) for base in bases)]

    def _differences(
        self, path: Path, others: Mapping[str, Path], whole_bytes: int
    ) -> Iterator[tuple[str, str]]:
        """Yield bases and their packed files, the most useful first."""
        is_large = whole_bytes >= BASE_BYTES_MIN
        versions = [files[path.name].sha256 for files in self._earlier if path.name in files]
        last, *older = dict.fromkeys(versions or [""])
        if packed := self._from_release(path, last, WORTHWHILE * whole_bytes):
            yield last, packed
        for name, base in others.items() if is_large else ():
            if spans := find_spans(path, base):
                num_bytes = pack_file(path, base, self._work, spans)
                if num_bytes <= WORTHWHILE * whole_bytes:
                    yield span_name(name), self._keep(num_bytes)
        for name in older if is_large else ():
            if packed := self._from_release(path, name, OLDER_SHARE * whole_bytes):
                yield name, packed

    def _from_release(self, path: Path, base: str, bytes_max: float) -> str:
        """Keep the difference to a stored file; empty: there is none that small."""
        if base in ("", self.files[path.name].sha256):
            return ""
        if (found := _intact(self._store, base)) is None:
            return ""
        num_bytes = pack_file(path, found, self._work)
        return self._keep(num_bytes) if num_bytes <= bytes_max else ""

    def _keep(self, num_bytes: int) -> str:
        name = store_file(self._work, self._store)
        self._sizes[name] = num_bytes
        return name

    def downloads(self, last_release: str) -> list[Json]:
        """Return what a vehicle downloads, by what it has: of all files, and of each format alone.
        ``last_release`` names the first of the earlier releases.
        """
        cases: dict[str, Collection[str]] = {"nothing": ()}
        if self._package:
            cases["the job's package"] = [span_name(file) for file in self._package]
        if self._earlier:
            own = [file.sha256 for file in self._earlier[0].values()]
            cases[last_release] = [*own, *map(span_name, own)]
        formats = sorted({name.split(".")[1] for name in self.files if "." in name})
        return [
            {
                "having": having,
                "bytes": self._download_bytes(self.files, bases),
                "formats": {
                    each: self._download_bytes(files_of((each,), self.files), bases)
                    for each in formats
                },
            }
            for having, bases in cases.items()
        ]

    def _download_bytes(self, names: Collection[str], bases: Collection[str]) -> int:
        wanted = {self.files[name].sha256 for name in names}.difference(bases)
        return sum(self._sizes[way] for _, way in choose_ways(self.ways, wanted, bases).values())


def _largest_files(code: Path) -> dict[str, Path]:
    sizes = {path: path.stat().st_size for path in sorted(code.rglob("*")) if path.is_file()}
    largest = sorted(sizes, key=lambda path: -sizes[path])[:PACKAGE_BASES_MAX]
    large = (path for path in largest if sizes[path] >= BASE_BYTES_MIN)
    return {file: path for path in large if (file := sha256_of(path))}


def _intact(store: FileStore, name: str) -> Path | None:
    with suppress(StoreError):  # Then vehicles fetch the new file whole.
        if (path := store.fetch(name)) is not None and sha256_of(path) == name:
            return path
    return None
