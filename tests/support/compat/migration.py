"""An earlier version's installation, and its move to shared storage."""

from __future__ import annotations

import hashlib
from contextlib import closing
from itertools import count
from pathlib import Path

import psycopg

from hetertrain_cloud.cluster.migrate import migrate
from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_cloud.control.bucket.cache import ObjectCache
from hetertrain_cloud.control.bucket.objects import Objects
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.identity.security import utc_now
from tests.support.compat.stored import unpacked
from tests.support.processes.cluster import MemoryBucket

NAMES = (f"migrate{number}" for number in count())
PACKAGE = b"a package"
DIGEST = hashlib.sha256(PACKAGE).hexdigest()


def old_installation(commit: str, root: Path, url: str | None = None) -> CloudSettings:
    settings = CloudSettings(state_directory=unpacked(commit, root), database_url=url)
    settings.files_directory.mkdir(parents=True)
    (settings.files_directory / DIGEST).write_bytes(PACKAGE)
    Authority(settings.authority, utc_now())
    if url is None:
        (root / "control.db").rename(settings.directory / "control.db")
    else:
        with psycopg.connect(url.replace("+psycopg", "")) as connection:
            connection.execute((root / "postgresql.sql").read_text())
    return settings


def move(source: CloudSettings, url: str, bucket: MemoryBucket):
    with closing(Database(url)) as database:
        unused = ObjectCache(source.state_directory / "cache", 1)
        return migrate(source, Objects(database, bucket, unused, utc_now), lambda _what: None)
