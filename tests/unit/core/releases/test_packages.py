"""Whose code vehicles take, and what an archive can do to them."""

from __future__ import annotations

import io
import stat
import zipfile
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from hetertrain_core.base.errors import CredentialError, TaskError
from hetertrain_core.protocol.frames import pack, unpack_as
from hetertrain_core.releases.messages import Publishers, TaskPackage
from hetertrain_core.releases.packages.packages import (
    archive,
    check_package,
    name_publishers,
    public_bytes,
    publish,
    unpack_archive,
)
from tests.support.nodes.publishers import ANNA, FINGERPRINT, FLEET, LIST, STRANGER

FORGED = name_publishers(9, {"anna": public_bytes(STRANGER)}, STRANGER)


def package(content: bytes, publisher: str, key: ec.EllipticCurvePrivateKey, names: bytes):
    return unpack_as(TaskPackage, publish(content, publisher, key, names))


def test_a_package_of_a_publisher_is_taken() -> None:
    assert check_package(package(b"code", "anna", ANNA, LIST), FINGERPRINT).number == 1


@pytest.mark.parametrize(
    ("publisher", "key", "names", "reason"),
    [
        ("anna", STRANGER, LIST, "not signed by"),
        ("anna", STRANGER, FORGED, "another fleet's key"),
        ("stranger", STRANGER, LIST, "not a publisher"),
        ("anna", ANNA, name_publishers(2, {}, FLEET), "not a publisher"),
        ("anna", ANNA, LIST[:-3], "damaged"),
    ],
    ids=["stolen name", "publisher of a cloud's own", "unknown", "revoked", "damaged list"],
)
def test_nobody_else_can_publish(
    publisher: str, key: ec.EllipticCurvePrivateKey, names: bytes, reason: str
) -> None:
    with pytest.raises(CredentialError, match=reason):
        check_package(package(b"code", publisher, key, names), FINGERPRINT)


def test_an_archive_is_the_same_bytes_each_time_and_comes_back_whole(tmp_path: Path) -> None:
    (tmp_path / "task" / "__pycache__").mkdir(parents=True)
    (tmp_path / "task" / "__init__.py").write_text("A = 1")
    (tmp_path / "task" / "__pycache__" / "old.pyc").write_text("old")
    content = archive(tmp_path / "task")
    (tmp_path / "task" / "__init__.py").touch()
    assert archive(tmp_path / "task") == content
    unpack_archive(content, tmp_path / "there")
    found = [path.relative_to(tmp_path / "there") for path in (tmp_path / "there").rglob("*.*")]
    assert found == [Path("task/__init__.py")]
    (tmp_path / "task" / "link.py").symlink_to("/etc/passwd")
    with pytest.raises(TaskError, match="is a link"):
        archive(tmp_path / "task")


def test_an_encrypted_archive_is_refused(tmp_path: Path) -> None:
    (tmp_path / "code.py").write_text("A = 1")
    content = bytearray(archive(tmp_path / "code.py"))
    content[content.index(b"PK\x01\x02") + 8] |= 1
    with pytest.raises(TaskError, match="encrypted"):
        unpack_archive(bytes(content), tmp_path / "there")


@pytest.mark.parametrize(
    ("name", "mode", "size"),
    [("../away", 0, 1), ("/tmp/away", 0, 1), ("link", stat.S_IFLNK, 1), ("large", 0, 1025)],
)
def test_an_archive_writes_nowhere_else_and_not_too_much(
    name: str, mode: int, size: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hetertrain_core.releases.packages.packages.BYTES_MAX", 1024)
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as target:
        entry = zipfile.ZipInfo(name)
        entry.external_attr = mode << 16
        target.writestr(entry, b"x" * size)
    with pytest.raises(TaskError):
        unpack_archive(buffer.getvalue(), tmp_path / "folder" / "there")
    assert not [path for path in tmp_path.rglob("*") if path.is_file() or path.is_symlink()]


def test_a_list_that_names_the_fleet_key_without_its_signature_is_refused() -> None:
    altered = replace(unpack_as(Publishers, LIST), keys={"anna": public_bytes(STRANGER)})
    with pytest.raises(CredentialError, match="publishers"):
        check_package(package(b"code", "anna", STRANGER, pack(altered)), FINGERPRINT)


def test_a_signature_is_not_valid_for_other_code() -> None:
    altered = replace(package(b"code", "anna", ANNA, LIST), payload=b"other code")
    with pytest.raises(CredentialError, match="not signed by"):
        check_package(altered, FINGERPRINT)
