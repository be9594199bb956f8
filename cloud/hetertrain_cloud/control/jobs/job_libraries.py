"""Compares the libraries of a job's package with its vehicles' inventories, and with the cloud."""

import json
import zipfile
import zlib
from collections import Counter
from contextlib import suppress
from functools import lru_cache
from importlib.util import find_spec

from pydantic import TypeAdapter
from sqlalchemy import Text, cast, func, select

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import Job, Json, Node
from hetertrain_cloud.control.stored_package import StoredPackage
from hetertrain_cloud.schemas.jobs import REASONS_MAX, LibraryCounts
from hetertrain_core.base.bundles import own_bundle
from hetertrain_core.protocol.exchanges.inventory import PLAIN_BYTES_MAX, Machine
from hetertrain_core.releases.packages.libraries import judge
from hetertrain_core.releases.packages.package_outline import Libraries, read_outline

INVENTORIES_MAX = 256
"""Vehicles with a rarer inventory count as unknown, so that a request's work is bounded."""
_MACHINE = TypeAdapter(Machine)


def find_libraries(package: StoredPackage | None) -> tuple[Json | None, list[str]]:
    """Return a package's value of ``Job.libraries``, and warnings about the cloud's libraries."""
    if package is None or (read := read_outline(package.file)) is None:
        return None, []
    outline, warnings = read[1], []
    with suppress(ValueError, zipfile.BadZipFile), zipfile.ZipFile(package.file) as archive:
        paths = (name.partition(f"{own_bundle()}/")[2] for name in archive.namelist())
        bundled = {path.partition("/")[0].partition(".")[0] for path in paths}
        warnings = [
            f"the cloud lacks {name}, which the task imports: install it there before a release"
            for name in outline.for_export
            if name not in bundled and not find_spec(name)
        ]
    stored = outline.model_dump(include=set(Libraries.model_fields), exclude_defaults=True)
    return stored if outline.requirements or outline.bundled else None, warnings


def count_libraries(database: Database, job: Job) -> LibraryCounts | None:
    """Count a job's eligible vehicles, parked ones included; None: it requires nothing."""
    if job.libraries is None:
        return None
    needed, keys = Libraries(**job.libraries), (cast(Node.labels, Text), Node.inventory_digest)
    groups = select(*keys, func.count(), func.min(Node.name)).group_by(*keys)
    groups = groups.where(Node.state == "active", Node.role == "vehicle")
    vehicles, example = Counter[int | None](), {}
    with database.read() as transaction:
        for labels, digest, num, name in transaction.execute(groups):
            if not job.missing(json.loads(labels)):
                vehicles[digest] += num
                example[digest] = name
        nums = {example[digest]: num for digest, num in vehicles.most_common(INVENTORIES_MAX)}
        query = select(Node.name, Node.inventory).where(Node.name.in_(nums)).order_by(Node.name)
        rows = transaction.execute(query).all()
    counts, reasons = Counter(met=0, unmet=0), Counter[str]()
    for name, payload in rows:
        if (found := _unmet(needed, payload)) is not None:
            counts["unmet" if found else "met"] += nums[name]
            reasons.update(dict.fromkeys(found, nums[name]))
    return LibraryCounts(
        **counts,
        unknown=vehicles.total() - counts.total(),
        reasons=dict(reasons.most_common(REASONS_MAX)),
        more_reasons=max(len(reasons) - REASONS_MAX, 0),
    )


def machine_of(payload: bytes | None) -> Machine | None:
    """Read a stored inventory; None: there is none, or it is malformed."""
    with suppress(zlib.error, ValueError):
        plain = zlib.decompressobj().decompress(payload or b"", PLAIN_BYTES_MAX)
        return _MACHINE.validate_json(plain)
    return None


@lru_cache(maxsize=4 * INVENTORIES_MAX)
def _unmet(needed: Libraries, payload: bytes | None) -> tuple[str, ...] | None:
    return None if (machine := machine_of(payload)) is None else judge(needed, machine)
