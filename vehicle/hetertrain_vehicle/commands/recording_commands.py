"""Lets an owner list and erase recordings, calibrations and pending predictions."""

import argparse
import json
import os
import sys
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any

from hetertrain._inference.released import CALIBRATION, FOLDER, PENDING
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.storage.database import owner_of
from hetertrain_core.storage.earlier_names import earlier_names
from hetertrain_vehicle.recording import ERASED
from hetertrain_vehicle.recording.archive import Archive
from hetertrain_vehicle.recording.orders import RecordOrders
from hetertrain_vehicle.recording.trip_file import Recording, read_recording
from hetertrain_vehicle.settings import VehicleSettings

FILES_SHOWN = 20


def describe(settings: VehicleSettings) -> dict[str, Any]:
    """Return the owner's limits, what jobs ask for, and every recording; change nothing."""
    archive, orders = Archive(settings), RecordOrders(settings, silent_logger())
    open_files = list(filter(None, map(read_recording, archive.open_paths())))
    states = {
        each: "withheld" if archive.is_withheld(each) else "finished" for each in archive.files
    }
    own = [settings, *settings.under_earlier_names()]
    for earlier in own[1:]:
        states |= dict.fromkeys(_recordings(earlier), "withheld")
    readers = defaultdict[str, list[str]](list)
    for each in archive.links:
        readers[each.path.name].append(each.job)
    jobs = {}
    for job, plan in orders.plans.items():
        seconds, num_trips = archive.amount(job, plan)
        jobs[job] = {
            "signals": plan.signals,
            "rate": plan.rate,
            "when": plan.when,
            "refusal": orders.refusals.get(job),
            "unlisted": settings.unlisted(plan.signals),
            "seconds": seconds,
            "min_seconds": plan.min_seconds,
            "trips": num_trips,
            "min_trips": plan.min_trips,
            "thin": plan.thin,
            "days": archive.span(job, plan)[0],
        }
    return {
        "record_signals": settings.record_signals,
        "predict_signals": settings.allowed_for_models,
        "record_mib": settings.record_mib,
        "record_days": settings.record_days,
        "share_recordings": settings.share_recordings,
        "folder": str(archive.folder),
        "jobs": jobs,
        "calibrations": [
            path.parent.name for each in own for path in _model_files(each, CALIBRATION)
        ],
        "pending": [path.parent.name for each in own for path in _model_files(each, PENDING)],
        "earlier_names": [each.node for each in own[1:]],
        "other_names": _other_names(settings),
        "files": [
            {
                "job": each.job,
                "name": each.path.name,
                "state": state,
                "signals": each.signals,
                "seconds": each.seconds,
                "bytes": each.num_bytes,
                "shared_with": readers[each.path.name],
            }
            for each, state in (states | dict.fromkeys(open_files, "open")).items()
        ],
    }


def rows_of(report: dict[str, Any]) -> dict[str, str]:
    """Format a report from ``describe`` as labelled lines for people."""
    files = report["files"]
    used = sum(each["bytes"] for each in files) / (1 << 20)
    rows = {
        "settings": "of the running agent" if report["is_of_agent"] else "as given to this command",
        "may be recorded": ", ".join(report["record_signals"]) or "nothing",
        "models may run on": ", ".join(report["predict_signals"]) or "nothing",
        "shared between jobs": "yes" if report["share_recordings"] else "no",
        "kept": f"{len(files)} files, {used:.1f} of {report['record_mib']:g} MiB, for "
        f"{report['record_days']:g} days, in {report['folder']}",
    }
    if report["earlier_names"]:
        rows["kept"] += f" and under the earlier names {', '.join(report['earlier_names'])}"
    if report["other_names"]:
        rows["not listed"] = f"the data of {', '.join(report['other_names'])}; see --node"
    if report["calibrations"]:
        rows["calibrations"] = f"for the models of {', '.join(report['calibrations'])}"
    if report["pending"]:
        rows["pending predictions"] = f"of the models of {', '.join(report['pending'])}"
    for name, job in report["jobs"].items():
        asked = f"{', '.join(job['signals'])} at {job['rate']:g} Hz"
        asked += f" when {' and '.join(job['when'])}" if job["when"] else ""
        asked += ", old trips thinned" if job["thin"] else ""
        state = (
            f"{job['seconds']:.0f} of {job['min_seconds']:g} s, {job['trips']} of "
            f"{job['min_trips']} trips"
        )
        state += f", over {job['days']} days" if job["days"] > 1 else ""
        if job["unlisted"]:
            state = f"not recorded: record_signals lacks {', '.join(job['unlisted'])}"
        elif job["refusal"]:
            state = "not recorded: the vehicle does not take the job"
        rows[f"job {name}"] = f"{asked}\n{state}"
    if len(files) > FILES_SHOWN:
        rows["older files"] = f"{len(files) - FILES_SHOWN}, which --json lists"
    for each in files[-FILES_SHOWN:]:
        length = "" if each["state"] == "open" else f"{each['seconds']:.0f} s, "
        text = f"{each['state']}, {length}{each['bytes'] >> 10:,} KiB"
        text += f", shared with {', '.join(each['shared_with'])}" if each["shared_with"] else ""
        rows[f"{each['job']}/{each['name']}"] = text
    return rows


def _recordings(settings: VehicleSettings) -> list[Recording]:
    archive = Archive(settings)
    return [*archive.files, *filter(None, map(read_recording, archive.open_paths()))]


def _other_names(settings: VehicleSettings) -> list[str]:
    """Return the other names that have anything to erase in the state directory.

    Each is another vehicle's, or an earlier name that enrolment did not record. A name whose agent
    is running is another vehicle's, and is left out.
    """
    own = {settings.node, *earlier_names(settings.directory)}
    others = [
        settings.model_copy(update={"node": folder.name})
        for folder in sorted(settings.state_directory.glob("*/"))
        if folder.name not in own and os.access(folder, os.X_OK) and owner_of(folder) is None
    ]
    return [
        each.node
        for each in others
        if _recordings(each) or _model_files(each, CALIBRATION, PENDING)
    ]


def _model_files(settings: VehicleSettings, *names: str) -> list[Path]:
    paths = sorted(p for name in names for p in (settings.directory / FOLDER).glob(f"*/{name}"))
    return [path for path in paths if not path.is_symlink() and path.stat().st_size]


def _erase_calibrations(settings: VehicleSettings) -> int:
    """Empty the calibration files, and return their number.

    They are not deleted, because an application may be unable to create them again.
    """
    paths = _model_files(settings, CALIBRATION)
    for path in paths:
        with path.open("wb") as file:
            os.fsync(file.fileno())
    return len(paths)


def _erase_pending(settings: VehicleSettings) -> int:
    """Empty the files of pending predictions, and return their number."""
    from hetertrain._inference.scoring.pending_file import (
        PendingFile,  # An agent needs no inference.
    )

    paths = _model_files(settings, PENDING)
    for path in paths:
        PendingFile(path.parent).erase()
    return len(paths)


def erase(arguments: argparse.Namespace) -> int:
    """Delete all recordings, calibrations and pending predictions, also while they are in use.

    This includes those under the vehicle's earlier names.

    Raises:
        StoreError: one of them cannot be deleted, or remains under another name.
    """
    settings = arguments.settings
    own = [settings, *settings.under_earlier_names()]
    with suppress(OSError):  # A full disk must not keep an owner from erasing.
        (settings.recordings_directory / ERASED).touch()
    try:
        erased = [recording for each in own for recording in Archive(each).erase()]
    except OSError as error:
        raise StoreError(f"cannot erase the recordings: {error}") from error
    try:
        num_calibrations = sum(map(_erase_calibrations, own))
    except OSError as error:
        raise StoreError(f"cannot erase the calibrations: {error}") from error
    num_pending = sum(map(_erase_pending, own))
    num_bytes = sum(each.num_bytes for each in erased)
    folders = " and ".join(str(each.recordings_directory) for each in own)
    text = (
        f"Erased {len(erased)} recordings ({num_bytes / (1 << 20):.1f} MiB) in {folders}.\n"
        "Recording resumes when the agent next connects, unless you empty record_signals."
    )
    if num_calibrations:
        text += (
            f"\nErased the calibrations of {num_calibrations} model{'s' * (num_calibrations > 1)}."
        )
    if num_pending:
        text += f"\nErased the pending predictions of {num_pending} model{'s' * (num_pending > 1)}."
    report = {"files": len(erased), "bytes": num_bytes, "calibrations": num_calibrations}
    report["pending"] = num_pending
    sys.stdout.write(f"{json.dumps(report) if arguments.json else text}\n")
    if others := _other_names(settings):
        raise StoreError(
            f"{settings.state_directory} still has recordings, calibrations or predictions of "
            f"{', '.join(others)}: if this vehicle had such a name, repeat the command with "
            f"--node {others[0]}"
        )
    return 0
