"""The part of ``hetertrain data show`` that counts camera frames and their labels."""

import argparse
import tempfile
from dataclasses import asdict
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from hetertrain._cli.progress import track
from hetertrain._data.camera.clip import Clip
from hetertrain._data.camera.files import CameraFiles
from hetertrain._data.camera.reading import labelled_index, why_none
from hetertrain._data.logs import cache_files
from hetertrain._data.logs.reading import read_trips
from hetertrain._data.logs.tabular.table_options import TABLE_OPTIONS
from hetertrain._data.logs.trips import Trips
from hetertrain._data.skipped import Skipped, listening, summary, without_repeats
from hetertrain_core.base.errors import NoDataError, SettingsError

LABEL_RATE = 50.0
"""Rows per second. Labels do not depend on it, but a log that is shorter than a row has no trip."""


def survey_frames(arguments: argparse.Namespace, signals: dict[str, str]) -> dict[str, Any]:
    """Return the clips and what was skipped, as JSON. ``signals`` has the labels' units by name.

    Raises:
        SettingsError: a flag for cameras is invalid, or has no frame to apply to.
    """
    found: dict[str, Any] = {"labels": list(signals), "clips": [], "skipped": [], "notes": []}
    get_trips = cache(lambda: _trips(arguments, signals, found["notes"]))
    has_flags = arguments.camera or arguments.offset_seconds
    # The folder may be a vehicle's, whose data must not stay in the user's cache.
    with (
        tempfile.TemporaryDirectory() as folder,
        cache_files.using(Path(folder)),
        listening(lambda _: None),
    ):
        try:
            files = CameraFiles(arguments.camera or "", is_of_node=False)
            with track("Indexing camera files", 1) as on_progress:
                files.add(arguments.path, get_trips, on_progress)
        except SettingsError as error:
            if has_flags:
                raise
            return found | {"notes": [f"Frames are not listed: {error}"]}
        if has_flags and not files.clips:
            raise SettingsError(f"no frame matches these flags: {why_none(files, None, 0)}")
        trips = get_trips() if files.clips else None
        index = labelled_index(files.clips, trips, offset := arguments.offset_seconds or 0.0)
        if trips is not None and not len(index):
            found["notes"].append(f"No frame has labels: {why_none(files, trips, offset)}")
        counts = np.bincount(index["clip"], minlength=len(files.clips)) * (trips is not None)
        counted = zip(files.clips, counts.tolist(), strict=True)
        found["clips"] = [_figures(*each, offset) for each in counted]
    reports = [*files.skipped, *(clip.skipped for clip in files.clips)]
    if not files.clips:  # A plot beside the logs, or a damaged log, is no sign of a camera.
        found["notes"], reports = [], [each for each in reports if _suggests_camera(each)]
    found["skipped"] = [asdict(each) for each in reports if each]
    found["notes"] += summary(list(without_repeats(reports)))
    return found


def _suggests_camera(skipped: Skipped) -> bool:
    if skipped.path.lower().endswith(".mcap"):
        return "CompressedImage" in str(skipped)
    return skipped.frames != 1


def _trips(
    arguments: argparse.Namespace, signals: dict[str, str], notes: list[str]
) -> Trips | None:
    table = {
        name: value for name in TABLE_OPTIONS if (value := getattr(arguments, name)) is not None
    }
    try:
        if not signals:
            raise NoDataError("there is no log with signals beside them")
        return read_trips(arguments.path, signals, rate=LABEL_RATE, dbc=arguments.dbc, **table)
    except (NoDataError, SettingsError) as error:
        notes.append(f"No frame has labels: {error}")
        return None


def _figures(clip: Clip, num_labelled: int, offset_seconds: float) -> dict[str, Any]:
    # Decoding everything could take hours. A power cut damages the last frame.
    list(clip.read([len(clip.times) - 1], (8, 8)))
    return {
        "clip": clip.name,
        "start": float(clip.times.min() + offset_seconds),
        "seconds": float(np.ptp(clip.times)),
        "frames": len(clip.times),
        "labelled": int(num_labelled),
    }
