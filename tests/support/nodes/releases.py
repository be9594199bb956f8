"""Releases for tests: two of one job, with the files that a vehicle fetches for them."""

from __future__ import annotations

import hashlib
import random
from dataclasses import replace
from pathlib import Path

from hetertrain._inference.released import find_release
from hetertrain_core.protocol.frames import pack
from hetertrain_core.releases.files.difference import pack_file
from hetertrain_core.releases.messages import Release, Shadows
from hetertrain_core.releases.packages.packages import digest_of, sign_release
from hetertrain_core.releases.release import Manifest, ReleaseFile
from tests.support.nodes.publishers import ANNA, LIST


def make_release(
    store: Path,
    number: int,
    watch: str = "",
    num_bytes: int = 5_000,
    job: str = "slope",
    graph: bytes = b"",
    **more,
) -> tuple[str, Release, Manifest]:
    """Return a release's name, itself and its manifest; its files are in ``store`` afterwards."""
    store.mkdir(parents=True, exist_ok=True)
    files, packed = {}, []
    for name, chance in (("model.onnx", 0), ("model.safetensors", number)):
        content = random.Random(chance).randbytes(num_bytes)  # The graph stays as it is.
        content = graph if graph and name == "model.onnx" else content
        plain = store / digest_of(content)
        plain.write_bytes(content)
        pack_file(plain, None, store / "work")
        way = digest_of((store / "work").read_bytes())
        (store / "work").rename(store / way)
        files[name] = ReleaseFile(sha256=plain.name, bytes=len(content))
        packed.append((plain.name, None, way))
    manifest = Manifest(
        job=job, number=number, version=10 * number, files=files, watch=watch, reports=3, **more
    )
    text = (manifest.text() if more else manifest.model_dump_json(exclude={"interface"})).encode()
    signed = sign_release(text, "anna", ANNA, LIST)
    release = Release(
        manifest=text,
        publisher="anna",
        publishers=LIST,
        signature=signed.signature,
        packed=tuple(packed),
    )
    return digest_of(text), release, manifest


def as_shadow(release: Release) -> Shadows:
    """Return the part of an order that makes a release the shadow."""
    signature = sign_release(release.manifest, "anna", ANNA, LIST, is_shadow=True).signature
    return Shadows(releases=(pack(replace(release, signature=signature)),))


def whole_number(folder: Path) -> int:
    """Return the number of the release at work in a folder, after a look at each of its files."""
    found = find_release(folder)
    assert found is not None
    for name, file in found.manifest["files"].items():
        content = (found.path / name).read_bytes()
        assert hashlib.sha256(content).hexdigest() == file["sha256"], name
    return int(found.manifest["number"])
