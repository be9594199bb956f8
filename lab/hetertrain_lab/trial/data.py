"""What ``hetertrain try --data`` gives each simulated vehicle: rows of a table, or a subfolder."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from hetertrain._cli.progress import working
from hetertrain._data.logs import cache_files
from hetertrain._data.skipped import Skipped, findings, listening
from hetertrain_core.base.acceptance import Finding
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.text import printable
from hetertrain_lab.sim.learning.arrival import is_one_table, series_in
from hetertrain_lab.sim.learning.dealing import deal_table
from hetertrain_lab.sim.learning.folders import Folders

VEHICLES = 8
NAMES_SHOWN = 3
FRAME_FILE = "data.csv"


@dataclass(frozen=True, slots=True, kw_only=True)
class TrialData:
    """The vehicles' data. By default, the task has its own."""

    num_vehicles: int
    directory: Path | None = None
    """Has each vehicle's data directory, by id."""
    names: dict[str, str] = field(default_factory=dict)
    """What the user calls each vehicle, by id."""
    originals: dict[str, Path] = field(default_factory=dict)
    """The user's folder that each data directory links to, by id."""
    whole_files: bool = False
    summary: str = ""
    warnings: tuple[str, ...] = ()
    rows_dealt: int | None = None
    rows_dropped: int | None = None
    ignored: dict[str, str] = field(default_factory=dict)


def as_path(data: Any, file_name: str | None, scratch: Path) -> Path | None:
    """Return the path of a trial's data. A DataFrame is written into ``scratch`` first.

    Raises:
        SettingsError: the data is of another type, or its file cannot hold it.
    """
    if data is None or isinstance(data, str | os.PathLike):
        if file_name is not None:
            raise SettingsError("file_name is for a DataFrame: files keep their own names")
        return None if data is None else Path(data).expanduser()
    from hetertrain_lab.trial.frames import as_frame, write_frame

    frame = as_frame(data)
    path = scratch / (file_name or FRAME_FILE)
    if path.parent != scratch or path.suffix not in (".csv", ".parquet"):
        raise SettingsError(
            f"file_name must be a name such as rows.csv or rows.parquet: {file_name!r}"
        )
    write_frame(frame, path)
    return path


@working("Splitting the table among the vehicles")
def from_table(table: Path, by: str, num_vehicles: int, directory: Path) -> TrialData:
    """Deal a table's rows into ``directory``; raise as ``deal_table`` does."""
    dealt = deal_table(table, by, num_vehicles, directory)
    skipped = Skipped(str(table), dealt.rows_skipped)
    counts = [len(own) for own in dealt.vehicles.values()]
    shared = (
        f"a simulated vehicle holds up to {max(counts)} real ones, also when it trains alone: "
        f"use --vehicles {sum(counts)} for one each"
    )
    return TrialData(
        num_vehicles=len(dealt.vehicles),
        directory=directory,
        # As the table does: "car 17", or "car 3+11" for one that holds two.
        names={
            node: f"{by} {'+'.join(own[:NAMES_SHOWN])}{'+…' * (len(own) > NAMES_SHOWN)}"
            for node, own in dealt.vehicles.items()
        },
        summary=dealt.summary,
        warnings=(shared,) * (max(counts) > 1) + (str(skipped),) * bool(skipped),
        rows_dealt=dealt.rows_dealt,
        rows_dropped=dealt.rows_dropped,
    )


def check_folder(root: Path, by: str, output: Path) -> None:
    """Raise a ``SettingsError`` for options that do not go with a folder of vehicles."""
    if by:
        raise SettingsError(f"--by is for a table: in {root}, each subfolder is a vehicle")
    linked = (path for path in root.glob("*") if path.is_symlink())
    if any(output.resolve().is_relative_to(path.resolve()) for path in (root, *linked)):
        raise SettingsError(f"{output} is inside {root}, which is only read: use another --output")


def from_folders(folders: Folders, directory: Path, *, arrives: bool) -> TrialData:
    """Link the subfolders' files into ``directory``; raise as ``Folders.link_into`` does."""
    folders.link_into(directory)
    own, warnings = folders.vehicles.values(), []
    if len(own) < folders.num_found:
        warnings.append(
            f"only {len(own)} of {folders.num_found} folders are used, drawn by --seed: "
            "leave out --vehicles to use all"
        )
    whole_files = not all(map(is_one_table, own))
    if (
        arrives
        and whole_files
        and all(len(files) == 1 for path in own for files in series_in(path))
    ):
        warnings.append("the vehicles have all their data on the first day: files arrive whole")
    return TrialData(
        num_vehicles=len(own),
        directory=directory,
        names={node: printable(path.name) for node, path in folders.vehicles.items()},
        originals=folders.vehicles,
        whole_files=whole_files,
        summary=folders.summary,
        warnings=tuple(warnings),
        ignored=folders.ignored,
    )


@contextmanager
def reading_data() -> Iterator[Callable[[], list[Finding]]]:
    """Cache the logs that tasks read; yield a function that judges what they have skipped."""
    files: dict[str, Skipped] = {}

    def note(skipped: Skipped) -> None:
        if skipped:
            path = os.path.realpath(skipped.path)  # The user's file, not a vehicle's link to it.
            files[path] = replace(skipped, path=path)

    with cache_files.using(cache_files.user_folder()), listening(note):
        yield lambda: findings(list(files.values()))
