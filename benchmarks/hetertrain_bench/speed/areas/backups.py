"""``hetertrain backup`` and ``restore``, for 1,000 nodes and 100 MiB of models, and ten times that.

The baselines are scripts with ``sqlite3``, ``tarfile`` and ``hashlib``, which also keep checksums.
"""

from __future__ import annotations

import os
import sys
from functools import partial

from hetertrain_bench.harness import Bench
from hetertrain_bench.scale.plane import REGIONS, full_plane
from hetertrain_bench.speed.case import Cost, with_tenfold
from hetertrain_bench.speed.meter import HETERTRAIN, cost_of_command
from hetertrain_cloud.control.settings import CloudSettings

NODES, FILES, FILE_BYTES = 1_000, 50, 2 << 20

_BACKUP = """
import hashlib, json, os, pathlib, sqlite3, tarfile

sqlite3.connect("state/control/control.db").backup(copy := sqlite3.connect("control.db"))
copy.close()
files = [p for p in pathlib.Path("state").rglob("*") if p.is_file() and ".db" not in p.name]
sums = {}
with open("plain.tar", "wb") as file:
    with tarfile.open(fileobj=file, mode="w") as archive:
        for path in [pathlib.Path("control.db"), *files]:
            sums[str(path)] = hashlib.file_digest(path.open("rb"), "sha256").hexdigest()
            archive.add(path)
    os.fsync(file.fileno())
pathlib.Path("sums.json").write_text(json.dumps(sums))
"""
_RESTORE = """
import hashlib, json, os, tarfile

tarfile.open("plain.tar").extractall("plain")
for name, digest in json.load(open("sums.json")).items():
    with open(f"plain/{name}", "rb") as file:
        assert hashlib.file_digest(file, "sha256").hexdigest() == digest
        os.fsync(file.fileno())
"""


def _backup(bench: Bench, factor: int) -> tuple[Cost, Cost]:
    settings = CloudSettings(state_directory=bench.directory / "state")
    settings.directory.mkdir(parents=True)
    full_plane(settings.directory, factor * bench.choose(NODES, 10)).database.close()
    (versions := settings.jobs_directory / REGIONS[0] / "checkpoints").mkdir(parents=True)
    content = os.urandom(FILE_BYTES)
    for number in range(factor * bench.choose(FILES, 1)):
        (versions / f"{number}.safetensors").write_bytes(content)
    run = partial(cost_of_command, directory=bench.directory)
    ours = run(HETERTRAIN, "backup", "ours.tar", "--state-directory", "state")
    return ours, run(sys.executable, "-c", _BACKUP)


def _restore(bench: Bench, factor: int) -> tuple[Cost, Cost]:
    _backup(bench, factor)
    (bench.directory / "state").rename(bench.directory / "state.old")
    run = partial(cost_of_command, directory=bench.directory)
    ours = run(HETERTRAIN, "restore", "ours.tar", "--state-directory", "state")
    return ours, run(sys.executable, "-c", _RESTORE)


CASES = (*with_tenfold("backup", _backup), *with_tenfold("restore", _restore))
