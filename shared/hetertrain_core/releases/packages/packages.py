"""What publishers sign and vehicles check: a task's code as one file, and manifests of releases.

An owner's *fleet key*, which never comes near a server, signs the list of publishers; a publisher's
key signs archives. A vehicle knows the fleet key by its fingerprint. So whoever takes over the
cloud can neither change what is signed nor make a publisher.
"""

import hashlib
import io
import re
import shutil
import stat
import tempfile
import zipfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from importlib.util import find_spec
from itertools import chain
from pathlib import Path, PurePosixPath
from typing import IO

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from hetertrain_core.base.errors import CredentialError, FrameError, TaskError
from hetertrain_core.base.folders import TASK_MODULE, is_script_folder
from hetertrain_core.protocol.frames import (
    header_bytes,
    pack,
    pack_stream_head,
    read_head,
    unpack_as,
)
from hetertrain_core.releases.files.compression import SECTION_BYTES, compressed_sizes
from hetertrain_core.releases.files.ways import BASE_BYTES_MIN
from hetertrain_core.releases.messages import Publishers, Release, TaskPackage
from hetertrain_core.releases.packages.package_outline import (
    OUTLINE,
    OUTLINE_BYTES_MAX,
    Libraries,
    Outline,
)
from hetertrain_core.releases.packages.task_files import TaskFiles
from hetertrain_core.storage.files import sha256_of, sync, write_whole

BYTES_MAX, FILES_MAX = 1 << 30, 4096
"""Of what a package unpacks to."""
_BLOCK_BYTES = 1 << 20
_EPOCH = (1980, 1, 1, 0, 0, 0)
_RELEASE, _SHADOW = b"hetertrain release\n", b"hetertrain shadow\n"
_CLASS = re.compile(r"[A-Za-z_]\w*")


@dataclass(frozen=True, slots=True)
class PackageFile:
    """A package that stays on the disk, where ``unpack_archive`` takes it."""

    head: TaskPackage
    """It has no payload."""
    archive_digest: str

    @classmethod
    def read(cls, path: Path) -> PackageFile:
        """Read what ``check_package`` needs.

        Raises:
            FrameError, OSError: it is no package, or cannot be read.
        """
        with path.open("rb") as file:
            head = read_head(TaskPackage, file, path.stat().st_size)
            return cls(head, hashlib.file_digest(file, "sha256").hexdigest())

    @property
    def publisher(self) -> str:
        """The publisher's name in the header, which ``check_package`` verifies."""
        return self.head.publisher


def public_bytes(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return the public half of a key (DER)."""
    form = serialization.PublicFormat.SubjectPublicKeyInfo
    return key.public_key().public_bytes(serialization.Encoding.DER, form)


def digest_of(content: bytes | memoryview) -> str:
    """Return the SHA-256 that names a file, and a fleet key."""
    return hashlib.sha256(content).hexdigest()


def locate(reference: str) -> tuple[Path, str, str]:
    """Return where the code of a task is, its module, and its class (empty: the only one), for
    ``file.py``, ``folder`` or ``module``, each with ``:Class`` or without.

    Raises:
        TaskError: there is nothing there.
    """
    name, _, class_name = reference.partition(":")
    path = Path(name)
    if path.exists():
        path = path.resolve()
        return path, TASK_MODULE if is_script_folder(path) else path.stem, class_name
    top = name.partition(".")[0]
    found = find_spec(top) if _CLASS.fullmatch(top) else None
    if found is None or found.origin is None:
        raise TaskError(f"there is no file, folder or module {name}")
    origin = Path(found.origin)
    return (origin.parent if origin.name == "__init__.py" else origin), name, class_name


def import_root(source: Path) -> Path:
    """Return the folder from which the module of ``locate`` is imported."""
    return source if is_script_folder(source) else source.parent


def files_of(source: Path, module: str = "") -> dict[str, Path]:
    """Return the files of a task's package by name, given what ``locate`` returns. They are its
    code, its bundled libraries, and what it lists in ``PACKAGE_FILES``. A file's code is the
    neighbouring modules that it imports, and a folder's is all that the folder has.

    Raises:
        PrivateFileError: one of them holds a secret, or lies in a state directory.
        TaskError: it has no code, is too large or unreadable, needs a link, or its list is invalid.
    """
    try:
        around = TaskFiles(source, module)
        files = around.chosen()
        _check_sizes(str(source), {str(path): path.stat().st_size for path in files.values()})
        return around.without_secrets(files)
    except OSError as error:
        raise TaskError(f"{source} cannot be packed: {error}") from error


def archive(source: Path) -> bytes:
    """Archive the ``files_of`` a small task in memory. The same files give the same bytes.

    Raises:
        TaskError: see ``files_of``.
    """
    buffer = io.BytesIO()
    write_archive(buffer, files_of(source))
    return buffer.getvalue()


def write_archive(
    target: IO[bytes], files: Mapping[str, Path], libraries: Libraries | None = None
) -> None:
    """Archive files by name, behind an outline if that has anything to say.

    Raises:
        TaskError: they are too large or unreadable, or the disk is full.
    """
    try:
        sizes = {name: path.stat().st_size for name, path in files.items()}
        _check_sizes("the package", sizes)
        large = {sha256_of(files[n]): size for n, size in sizes.items() if size >= BASE_BYTES_MIN}
        large.pop("", None)  # An unreadable file is reported below.
        compressed = compressed_sizes(files.values()) if sum(sizes.values()) > SECTION_BYTES else ()
        described = Outline(**dict(libraries or ()), large_files=large, compressed=compressed)
        outline = described.model_dump_json(exclude_defaults=True).encode()
        if len(outline) > OUTLINE_BYTES_MAX:
            raise TaskError("the package names too many libraries: keep those that the task needs")
        with zipfile.ZipFile(target, "w", zipfile.ZIP_STORED) as made:
            if described != Outline():
                _check_sizes("the package", sizes | {OUTLINE: len(outline)})
                made.writestr(zipfile.ZipInfo(OUTLINE, _EPOCH), outline)
            for name, path in files.items():
                with (
                    path.open("rb") as file,
                    made.open(zipfile.ZipInfo(name, _EPOCH), "w") as entry,
                ):
                    shutil.copyfileobj(file, entry, _BLOCK_BYTES)
    except OSError as error:
        raise TaskError(f"the task cannot be packed: {error}") from error


def _check_sizes(what: str, sizes: Mapping[str, int]) -> None:
    if len(sizes) > FILES_MAX:
        raise TaskError(f"{what} has more than {FILES_MAX} files: leave out its data")
    if sum(sizes.values()) > BYTES_MAX:
        largest = max(sizes, key=sizes.__getitem__)
        raise TaskError(
            f"{what} has more than {BYTES_MAX >> 20} MiB, with {sizes[largest] >> 20} MiB in "
            f"{largest}: leave out its data, or use smaller weights"
        )


def unpack_archive(content: bytes | memoryview | Path, folder: Path) -> dict[str, str]:
    """Write what is in an archive, or in a package's file, into a new folder. It is whole or not
    there, also after a power cut. Return each file's SHA-256 by its relative path.

    Raises:
        TaskError: it is no such archive, or would write elsewhere or too much.
    """
    checksums = {}
    temporary = folder.with_name(f"{folder.name}.tmp")
    shutil.rmtree(temporary, ignore_errors=True)
    try:
        with zipfile.ZipFile(
            content if isinstance(content, Path) else io.BytesIO(content)
        ) as source:
            entries = source.infolist()
            if len(entries) > FILES_MAX or sum(e.file_size for e in entries) > BYTES_MAX:
                raise TaskError("the unpacked package is too large")
            for entry in entries:
                path = PurePosixPath(entry.filename)
                kind = stat.S_IFMT(entry.external_attr >> 16)
                is_plain = kind in (0, stat.S_IFREG) and entry.compress_type == zipfile.ZIP_STORED
                if path.is_absolute() or ".." in path.parts or "\\" in str(path) or not is_plain:
                    raise TaskError(
                        f"the package has {entry.filename!r}, which is not a regular file"
                    )
                target = temporary / path
                target.parent.mkdir(parents=True, exist_ok=True)
                digest = hashlib.sha256()
                with source.open(entry) as packed, target.open("wb") as file:
                    while block := packed.read(_BLOCK_BYTES):
                        digest.update(block)
                        file.write(block)
                checksums[str(path)] = digest.hexdigest()
        for written in (*temporary.rglob("*"), temporary):
            sync(written)
        shutil.rmtree(folder, ignore_errors=True)
        temporary.rename(folder)
        sync(folder.parent)
    except (zipfile.BadZipFile, EOFError, OSError, ValueError, RuntimeError) as error:
        raise TaskError(f"the package cannot be unpacked: {error}") from error
    finally:
        shutil.rmtree(temporary, ignore_errors=True)
    return checksums


def name_publishers(
    number: int, keys: dict[str, bytes], fleet_key: ec.EllipticCurvePrivateKey
) -> bytes:
    """Return the signed list of a fleet's publishers."""
    listed = Publishers(number=number, keys=keys, fleet_key=public_bytes(fleet_key))
    return pack(replace(listed, signature=_sign(fleet_key, _covered(listed))))


def sign_release(
    manifest: bytes,
    publisher: str,
    key: ec.EllipticCurvePrivateKey,
    publishers: bytes,
    *,
    is_shadow: bool = False,
    retry: int = 0,
) -> Release:
    """Sign the manifest of a release. No agent activates it on a signature that ``is_shadow``.
    One with the number of a ``retry`` lets each vehicle that has rolled it back try it once more.
    """
    signature = _sign(key, _purpose(is_shadow, retry) + manifest)
    return Release(
        manifest=manifest, publisher=publisher, publishers=publishers, signature=signature
    )


def publish(
    content: bytes, publisher: str, key: ec.EllipticCurvePrivateKey, publishers: bytes
) -> bytes:
    """Sign an archive; return the package."""
    return _signed_head(io.BytesIO(content), publisher, key, publishers) + content


def write_package(
    path: Path,
    files: Mapping[str, Path],
    libraries: Libraries,
    signer: tuple[str, ec.EllipticCurvePrivateKey, bytes],
) -> None:
    """Archive and sign files without holding them in memory; ``signer`` is as in ``publish``.

    Raises:
        StoreError, TaskError: they are too large or unreadable, or the disk is full.
    """
    with tempfile.TemporaryFile(dir=path.parent) as content:
        write_archive(content, files, libraries)
        write_whole(path, chain([_signed_head(content, *signer)], _blocks(content)))


def _signed_head(
    content: IO[bytes], publisher: str, key: ec.EllipticCurvePrivateKey, publishers: bytes
) -> bytes:
    digest = hashlib.sha256()
    for block in _blocks(content):
        digest.update(block)
    signature = _sign(key, _marked(digest.hexdigest()))
    head = TaskPackage(publisher=publisher, publishers=publishers, signature=signature)
    return pack_stream_head(head, content.tell(), _blocks(content))


def _blocks(file: IO[bytes]) -> Iterator[bytes]:
    file.seek(0)
    yield from iter(partial(file.read, _BLOCK_BYTES), b"")


def check_publishers(frame: bytes, fleet_key: str) -> Publishers:
    """Return a list of publishers, if the fleet key with this fingerprint has signed it.

    Raises:
        CredentialError: it has not.
    """
    try:
        found = unpack_as(Publishers, frame)
    except FrameError as error:
        raise CredentialError(f"the list of publishers is damaged: {error}") from error
    if digest_of(found.fleet_key) != fleet_key:
        raise CredentialError("its publishers are named by another fleet's key")
    _verify(found.fleet_key, found.signature, _covered(found), "the list of publishers")
    return found


def check_package(package: TaskPackage | PackageFile, fleet_key: str) -> Publishers:
    """Insist that a publisher of the fleet has signed a package; return the list that names it.

    Raises:
        CredentialError: none has.
    """
    if isinstance(package, TaskPackage):
        package = PackageFile(package, digest_of(package.payload))
    return _check(package.head, _marked(package.archive_digest), "the package", fleet_key)


def check_release(
    release: Release, fleet_key: str, *, is_shadow: bool = False, retry: int = 0
) -> Publishers:
    """Insist that a publisher of the fleet has signed a release, as in ``sign_release``;
    return the list that names the publisher.

    Raises:
        CredentialError: none has.
    """
    signed = _purpose(is_shadow, retry) + release.manifest
    return _check(release, signed, "the release", fleet_key)


def _purpose(is_shadow: bool, retry: int) -> bytes:
    return b"hetertrain retry %d\n" % retry if retry else _SHADOW if is_shadow else _RELEASE


def _check(signed: TaskPackage | Release, data: bytes, what: str, fleet_key: str) -> Publishers:
    publishers = check_publishers(signed.publishers, fleet_key)
    key = publishers.keys.get(signed.publisher)
    if key is None:
        raise CredentialError(f"{signed.publisher} is not a publisher of this fleet")
    _verify(key, signed.signature, data, what)
    return publishers


def _covered(publishers: Publishers) -> bytes:
    return b"hetertrain publishers\n" + header_bytes(replace(publishers, signature=b""))


def _marked(archive_digest: str) -> bytes:
    return b"hetertrain package\n" + archive_digest.encode()


def _sign(key: ec.EllipticCurvePrivateKey, data: bytes) -> bytes:
    return key.sign(data, ec.ECDSA(hashes.SHA256()))


def _verify(public: bytes, signature: bytes, data: bytes, what: str) -> None:
    try:
        key = serialization.load_der_public_key(public)
        if not isinstance(key, ec.EllipticCurvePublicKey):
            raise CredentialError(f"{what} is signed with another kind of key")
        key.verify(signature, data, ec.ECDSA(hashes.SHA256()))
    except (InvalidSignature, UnsupportedAlgorithm, ValueError) as error:
        raise CredentialError(f"{what} is not signed by the key that it names") from error
