"""What ``vehicle inspect`` says about fleet statistics."""

from __future__ import annotations

from itertools import islice
from typing import Any

import numpy as np

from hetertrain.errors import TableError
from hetertrain.text import printable
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.statistics.reading import is_listed, locate, read_numbers

FILES_SHOWN = 20
CONTENT = (
    "for each column that is asked about: whether it has numbers, how many, their mean and mean "
    "square within the question's bounds, and a histogram. All of it is masked"
)


def describe(settings: VehicleSettings) -> dict[str, Any]:
    """Return the files that may be asked about, and what answers would be made of."""
    directory, patterns = settings.directory / "data", settings.statistics_files
    paths = (path for path in directory.rglob("*") if not path.is_dir()) if patterns else ()
    present = (path.relative_to(directory).as_posix() for path in paths)
    names = {pattern for pattern in patterns if not set(pattern) & set("*?[")}
    names |= {name for name in present if is_listed(name, patterns)}
    return {
        "statistics_files": list(patterns),
        "answer": CONTENT if patterns else "none: every question is refused",
        "files": [_file(settings, name) for name in islice(sorted(names), FILES_SHOWN)],
        "more_files": max(0, len(names) - FILES_SHOWN),
    }


def _file(settings: VehicleSettings, name: str) -> dict[str, Any]:
    try:
        path = locate(settings.directory / "data", name, settings.statistics_files)
        numbers = read_numbers(path)
    except (TableError, OSError) as error:
        return {"file": name, "problem": str(error), "columns": []}
    columns = [
        {"name": column, "rows": len(values)}
        | ({"mean": float(np.mean(values)), "std": float(np.std(values))} if values else {})
        for column, values in numbers.items()
    ]
    return {"file": name, "problem": "" if columns else "it has no rows", "columns": columns}


def rows_of(described: dict[str, Any]) -> dict[str, str]:
    """Return what ``describe`` returned as rows of a table."""
    rows = {
        "may be asked about": ", ".join(described["statistics_files"]) or "no file",
        "an answer contains": described["answer"],
    }
    for file in described["files"]:
        if file["problem"]:
            rows[file["file"]] = f"zeros: {file['problem']}"
        for column in file["columns"]:
            text = "{rows} rows, mean {mean:.6g}, standard deviation {std:.6g}"
            said = text.format_map(column) if column["rows"] else "zeros: no unambiguous numbers"
            rows[f"{file['file']}: {column['name']}"] = said
    if described["more_files"]:
        rows["further files"] = str(described["more_files"])
    return {printable(name): printable(text) for name, text in rows.items()}
