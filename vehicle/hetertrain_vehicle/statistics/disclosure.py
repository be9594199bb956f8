"""What ``vehicle inspect`` says about fleet statistics."""

from __future__ import annotations

from itertools import islice
from typing import Any

import numpy as np

from hetertrain.privacy.statistics import has_wildcards
from hetertrain.text import printable
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.statistics.patterns import expand
from hetertrain_vehicle.statistics.reading import read_files, refusal

FILES_SHOWN = 20
CONTENT = (
    "for each column that is asked about: whether it has numbers, how many, their mean and mean "
    "square within the question's bounds, and a histogram. All of it is masked"
)


def describe(settings: VehicleSettings) -> dict[str, Any]:
    """Return the files that may be asked about, and what answers would be made of."""
    directory, patterns = settings.directory / "data", settings.statistics_files
    files = {name for pattern in patterns for name in expand(directory, pattern)}
    files = {name for name in files if not (directory / name).is_dir()}
    names = sorted(set(patterns)) + sorted(files - set(patterns))
    return {
        "statistics_files": list(patterns),
        "answer": CONTENT if patterns else "none: questions about tables are refused",
        "files": [_file(settings, name) for name in islice(names, FILES_SHOWN)],
        "more_files": max(0, len(names) - FILES_SHOWN),
    }


def _file(settings: VehicleSettings, name: str) -> dict[str, Any]:
    """Describe the answer to a question about a name or a pattern."""
    numbers = read_files(settings.directory / "data", name, settings.statistics_files)
    columns = [
        {"name": column, "rows": len(values)}
        | ({"mean": float(np.mean(values)), "std": float(np.std(values))} if values else {})
        for column, values in numbers.columns.items()
    ]
    refused = refusal(name, settings.statistics_files)
    problem = refused or numbers.left_out.pop(name, "")
    if not problem and not columns:
        problem = "it has no rows" if numbers.num_files else "no usable file matches it"
    return {
        "file": name,
        "problem": problem,
        "is_refused": bool(refused),
        "columns": columns,
        "files_read": numbers.num_files,
        "files_left_out": len(numbers.left_out),
        "left_out": dict(islice(numbers.left_out.items(), FILES_SHOWN)),
    }


def rows_of(described: dict[str, Any]) -> dict[str, str]:
    """Return what ``describe`` returned as rows of a table."""
    rows = {
        "may be asked about": ", ".join(described["statistics_files"]) or "no file",
        "an answer contains": described["answer"],
    }
    for file in described["files"]:
        if file["problem"]:
            rows[file["file"]] = (
                f"{'refused' if file['is_refused'] else 'zeros'}: {file['problem']}"
            )
        elif has_wildcards(file["file"]):
            count = file["files_read"] + file["files_left_out"]
            rows[file["file"]] = f"{file['files_read']} of {count} files are read together"
        rows |= {f"{file['file']}: without {name}": why for name, why in file["left_out"].items()}
        for column in file["columns"]:
            text = "{rows} rows, mean {mean:.6g}, standard deviation {std:.6g}"
            said = text.format_map(column) if column["rows"] else "zeros: no unambiguous numbers"
            rows[f"{file['file']}: {column['name']}"] = said
    if described["more_files"]:
        rows["further files"] = str(described["more_files"])
    return {printable(name): printable(text) for name, text in rows.items()}
