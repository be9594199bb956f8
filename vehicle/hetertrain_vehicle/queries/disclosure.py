"""What ``vehicle inspect`` says about fleet statistics."""

from itertools import islice
from typing import Any

import numpy as np

from hetertrain_core.base.text import printable
from hetertrain_core.privacy.statistics import RECORDINGS, has_wildcards, recording_job
from hetertrain_vehicle.queries.consent import why_withheld
from hetertrain_vehicle.queries.patterns import expand
from hetertrain_vehicle.queries.reading import FileNumbers, read_files, read_recordings, refusal
from hetertrain_vehicle.recording.trip_file import read_recording
from hetertrain_vehicle.settings import VehicleSettings

FILES_SHOWN = 20
COLUMNS_SHOWN = 8
"""Of a file whose pattern is shown too; its other columns are only in JSON."""
CONTENT = (
    "for each queried column: whether it has numbers, how many, their mean and mean "
    "square within the query's bounds, and a histogram. All of it is masked"
)


def describe(settings: VehicleSettings) -> dict[str, Any]:
    """Return the files that may be asked about, and what answers would be made of."""
    directory, patterns = settings.directory / "data", settings.statistics_files
    files = {name for pattern in patterns for name in expand(directory, pattern)}
    files = {name for name in files if not (directory / name).is_dir()}
    names = sorted(set(patterns)) + sorted(files - set(patterns))
    signals = settings.statistics_signals
    jobs = sorted(settings.recordings_directory.glob("[!.]*/")) if signals else []
    return {
        "statistics_files": list(patterns),
        "statistics_dbc": list(map(str, settings.statistics_dbc)),
        "statistics_signals": list(signals),
        "answer": CONTENT if patterns or signals else "none: queries about tables are refused",
        "files": [
            *(_file(settings, name) for name in islice(names, FILES_SHOWN)),
            *(_recordings(settings, folder.name) for folder in jobs),
        ],
        "more_files": max(0, len(names) - FILES_SHOWN),
    }


def _file(settings: VehicleSettings, name: str) -> dict[str, Any]:
    """Describe the answer to a question about a name or a pattern."""
    patterns, dbc = settings.statistics_files, settings.statistics_dbc
    numbers = read_files(settings.directory / "data", name, patterns, dbc=dbc)
    return _answer(name, numbers, refusal(name, patterns, dbc))


def _recordings(settings: VehicleSettings, job: str) -> dict[str, Any]:
    """Describe the answer about all of a job's recorded signals that may be asked about."""
    folder = settings.recordings_directory
    files = filter(None, map(read_recording, (folder / job).glob("*")))
    recorded = sorted({name for file in files for name in file.signals})
    withheld = {name: why for name in recorded if (why := why_withheld(settings, name))}
    names = [name for name in recorded if name not in withheld]
    refused = "" if names or not withheld else "its owner allows none of these signals"
    found = _answer(RECORDINGS + job, read_recordings(folder, job, names), refused)
    return found | {"withheld": list(withheld)}


def _answer(name: str, numbers: FileNumbers, refused: str = "") -> dict[str, Any]:
    columns = [
        {"name": column, "rows": len(values)}
        | ({"mean": float(np.mean(values)), "std": float(np.std(values))} if values else {})
        for column, values in numbers.columns.items()
    ]
    problem = refused or numbers.left_out.pop(name, "")
    if not problem and not columns:
        problem = "it has no rows" if numbers.num_files else "no usable file matches it"
    return {
        "file": name,
        "problem": problem,
        "is_refused": bool(refused),
        "columns": columns,
        "files_read": numbers.num_files,
        "skipped_rows": numbers.skipped_rows,
        "skipped_cells": numbers.skipped_cells,
        "files_left_out": len(numbers.left_out),
        "left_out": dict(islice(numbers.left_out.items(), FILES_SHOWN)),
    }


def rows_of(described: dict[str, Any]) -> dict[str, str]:
    """Return what ``describe`` returned as rows of a table."""
    rows = {"may be queried": ", ".join(described["statistics_files"]) or "no file"}
    if described["statistics_dbc"]:
        rows["CAN frames are decoded with"] = ", ".join(described["statistics_dbc"])
    rows["recorded signals"] = ", ".join(described["statistics_signals"]) or "none"
    rows["an answer contains"] = described["answer"]
    for file in described["files"]:
        is_recorded, columns = recording_job(file["file"]) is not None, file["columns"]
        is_listed = is_recorded or file["file"] in described["statistics_files"]
        if not is_listed and len(columns) > COLUMNS_SHOWN:
            rows[file["file"]], columns = (
                f"{len(columns)} columns; --json lists their statistics",
                [],
            )
        if file["problem"]:
            rows[file["file"]] = (
                f"{'refused' if file['is_refused'] else 'zeros'}: {file['problem']}"
            )
        elif has_wildcards(file["file"]) or is_recorded:
            count = file["files_read"] + file["files_left_out"]
            rows[file["file"]] = f"{file['files_read']} of {count} files are read together"
        rows |= {f"{file['file']}: without {name}": why for name, why in file["left_out"].items()}
        if file.get("withheld"):
            rows[f"{file['file']}: refused"] = ", ".join(file["withheld"])
        if file["skipped_rows"] or file["skipped_cells"]:
            counts = "rows: {skipped_rows:,}, cells: {skipped_cells:,}"
            rows[f"{file['file']}: skipped"] = counts.format_map(file)
        for column in columns:
            text = "{rows} rows, mean {mean:.6g}, standard deviation {std:.6g}"
            said = text.format_map(column) if column["rows"] else "zeros: no unambiguous numbers"
            rows[f"{file['file']}: {column['name']}"] = said
    if described["more_files"]:
        rows["further files"] = str(described["more_files"])
    return {printable(name): printable(text) for name, text in rows.items()}
