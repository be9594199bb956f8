"""Power fails and processes are killed while a model is installed: a whole one is always there."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from hetertrain_core.releases.messages import Release
from hetertrain_core.releases.release import Manifest
from hetertrain_vehicle.releases import model_slot
from hetertrain_vehicle.releases.installation import Install, ReleaseOffer
from hetertrain_vehicle.releases.model_slot import ModelSlot
from tests.support.nodes.releases import make_release, whole_number
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_SECONDS

Made = tuple[str, Release, Manifest]


def install(slot: ModelSlot, store: Path, made: Made) -> None:
    name, release, manifest = made
    slot.delete(slot.verify().folders - {slot.current})
    offer = ReleaseOffer(name, release.manifest, manifest, release.packed)
    packed = {file: (base, way) for file, base, way in release.packed}
    slot.install(Install(offer, packed, slot.verify().files), store)
    slot.choose(name)


def test_weights_that_are_released_twice_have_one_link_as_onnx_demands(tmp_path: Path) -> None:
    slot, store = ModelSlot(tmp_path / "slope"), tmp_path / "store"
    install(slot, store, make_release(store, 1))
    name, release, manifest = make_release(store, 1, job="again")
    offer = ReleaseOffer(name, release.manifest, manifest, release.packed)

    slot.install(Install(offer, {}, slot.verify().files), store)

    assert [path.stat().st_nlink for path in slot.folder.glob("*/model.safetensors")] == [1] * 3


def test_a_power_cut_at_any_step_leaves_a_whole_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of files that were not synced, nothing but the name is left."""
    slot, store, safe = ModelSlot(tmp_path / "slope"), tmp_path / "store", set[int]()
    old, new = (make_release(store, number) for number in (1, 2))
    install(slot, store, old)
    safe |= {path.stat().st_ino for path in slot.folder.rglob("*")}
    found: list[int] = []

    def cut_power() -> None:
        image = tmp_path / "image"
        shutil.copytree(slot.folder, image, symlinks=True)
        for path in slot.folder.rglob("*"):
            if path.is_file() and not path.is_symlink() and path.stat().st_ino not in safe:
                (image / path.relative_to(slot.folder)).write_bytes(b"")
        found.append(whole_number(image))
        shutil.rmtree(image)

    def watch(owner: object, name: str) -> None:
        plain = getattr(owner, name)

        def step(path: Path, *more: object, **also: object) -> object:
            cut_power()
            done = plain(path, *more, **also)
            if name == "sync":
                safe.add(path.stat().st_ino)
            cut_power()
            return done

        monkeypatch.setattr(owner, name, step)

    watch(model_slot, "sync")
    for name in ("rename", "replace", "symlink_to", "unlink", "mkdir"):
        watch(Path, name)
    install(slot, store, new)
    monkeypatch.undo()
    assert found == sorted(found)
    assert set(found) == {1, 2}


KILLS = 50
SCRIPT = f"""
import os, random, signal, sys, time
from pathlib import Path
from hetertrain_vehicle.releases.model_slot import ModelSlot
from tests.property.test_install import install
from tests.support.nodes.releases import make_release, whole_number

folder, chance = Path(sys.argv[1]), random.Random(int(sys.argv[2]))
slot, store = ModelSlot(folder / "slope"), folder / "store"
made = [make_release(store, number) for number in (1, 2, 3)]
install(slot, store, made[0])
seen = set()
for _ in range({KILLS}):
    child = os.fork()
    if child == 0:
        while True:
            for release in made:
                if release[0] != slot.current:  # An agent installs no other.
                    install(slot, store, release)
    time.sleep(chance.uniform(0.0, 0.1))
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
    seen.add(whole_number(slot.folder))
print(len(seen))
"""


def test_a_vehicle_has_a_whole_release_after_each_of_fifty_kills(tmp_path: Path) -> None:
    root = ROOT
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT, str(tmp_path), "7"],
        cwd=root,
        env=os.environ | {"PYTHONPATH": os.pathsep.join([str(root), *sys.path])},
        capture_output=True,
        text=True,
        timeout=WAIT_SECONDS,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) >= 2
