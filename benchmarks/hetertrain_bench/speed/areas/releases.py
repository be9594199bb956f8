"""The API's part of ``release retry``, and a vehicle's check of a release's interface."""

from __future__ import annotations

import base64
import json
import sqlite3
import time
from collections import Counter
from contextlib import closing
from itertools import count
from statistics import median
from typing import Any

from hetertrain_bench.harness import Bench
from hetertrain_bench.scale.plane import USER
from hetertrain_bench.speed.case import Cost, with_tenfold
from hetertrain_bench.speed.meter import cpu_costs
from hetertrain_bench.speed.plane import admin_of, new_publisher
from hetertrain_cloud.control.db.origin import Origin
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.releases import releases, verdicts
from hetertrain_cloud.operator.releases.publishers import Signer
from hetertrain_core.base.url_paths import url_path
from hetertrain_core.releases import interface
from hetertrain_core.releases.fit import DeclaredInterfaces
from hetertrain_core.releases.packages.packages import sign_release
from hetertrain_core.releases.record import ReleaseRecord
from hetertrain_core.releases.release import Manifest, ReleaseFile
from hetertrain_core.releases.standing import Standing

VEHICLES, CLASSES, CHECKS = 1_000, 1_000, 20
JOB, RULE = "fuel", "mae <= 1.1 * current for 2h"


def _retry(bench: Bench, factor: int) -> tuple[Cost, Cost]:
    """All vehicles have reported, and one in a hundred has rolled the release back.

    The answer describes the whole rollout. So the baseline reads each vehicle's report once with
    ``sqlite3``, counts the states, takes the median error, and writes one row.
    """
    signer, numbers = new_publisher(bench.directory), count(1)
    with admin_of(bench.directory, factor * bench.choose(VEHICLES, 10)) as (client, plane):
        name, manifest = _roll_out(plane, signer)

        def signed() -> dict[str, Any]:
            made = sign_release(manifest, *signer, retry=(number := next(numbers)))
            parts = {"publishers": made.publishers, "signature": made.signature}
            encoded = {key: base64.b64encode(each).decode() for key, each in parts.items()}
            return {"number": number, "publisher": made.publisher} | encoded

        def ours() -> None:
            client.post(url_path("releases", name, "retry"), json=signed()).raise_for_status()

        def plain() -> object:
            with closing(sqlite3.connect(bench.directory / "control.db")) as database, database:
                database.row_factory, reason = sqlite3.Row, json.dumps(signed())
                database.execute("UPDATE model_release SET reason = ?", (reason,))
                rows = database.execute(
                    "SELECT release_verdict.* FROM release_verdict JOIN node ON node = node.name "
                    "WHERE release = ? AND node.state = 'active'",
                    (name,),
                ).fetchall()
            errors = (json.loads(row["metrics"])["mae"] for row in rows)
            return Counter(row["state"] for row in rows), median(errors)

        return cpu_costs(ours, plain)


def _roll_out(plane: ControlPlane, signer: Signer) -> tuple[str, bytes]:
    """Begin a release with a report of each vehicle; return its name and its manifest."""
    files = {"model.onnx": ReleaseFile(sha256="0" * 64, bytes=1)}
    manifest = Manifest(job=JOB, number=1, version=1, files=files, watch=RULE, reports=3).text()
    origin = Origin(
        digest="",
        package=None,
        num_contributors=0,
        parameters={},
        metrics={},
        groups={},
        contributors={},
    )
    with plane.change(USER) as change:
        release = releases.create(change, releases.NewRelease(job=JOB, watch=RULE), 1, origin)
        releases.end_export(change, release.name, manifest, [], "")
        signed = sign_release(manifest.encode(), *signer)
        releases.sign(change, release, signed, needs_approval=False)
        fleet = releases.active_vehicles(change.transaction)
        reports = {(release.name, node): _report(place) for place, node in enumerate(fleet)}
        verdicts.write(change.transaction, reports)
        return release.name, manifest.encode()


def _report(place: int) -> ReleaseRecord:
    return ReleaseRecord(
        state=Standing.IN_USE if place % 100 else Standing.TAKEN_BACK,
        why="",
        is_good=bool(place % 100),
        reports=100,
        metrics={"mae": 1 + place / 1e6},
        heard_at=time.time(),
        progress_at=time.time(),
    )


def _interface(bench: Bench, factor: int) -> tuple[Cost, Cost]:
    """The baseline parses the application's list and the release's, and compares them."""
    classes = [f"class{number}" for number in range(factor * bench.choose(CLASSES, 10))]
    whole = {"signals": ["speed"], "units": ["m/s"], "classes": classes}
    declared, stated = json.dumps([whole]).encode(), json.dumps(whole)
    short = interface.shortened(whole)

    def ours() -> list[str]:
        return [
            DeclaredInterfaces.parse(declared).misfit("release", short, None) for _ in range(CHECKS)
        ]

    def plain() -> list[bool]:
        return [json.loads(stated) in json.loads(declared) for _ in range(CHECKS)]

    assert not any(ours()), "the release fits"
    return cpu_costs(ours, plain)


CASES = (*with_tenfold("retry", _retry), *with_tenfold("interface", _interface))
