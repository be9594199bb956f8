"""``hetertrain data show``, which every installation has."""

import argparse
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hetertrain._cli.command import Command
from hetertrain._cli.table import print_json, print_table
from hetertrain_core.base.errors import (
    LogError,
    SettingsError,
    SignalError,
    TableError,
    install_advice,
)
from hetertrain_core.base.text import duration, many, printable

if TYPE_CHECKING:
    from hetertrain._data.logs.log import Log, Signal
    from hetertrain._data.logs.survey import LogSurvey
    from hetertrain._data.skipped import Skipped

FILES_SHOWN, POINTS = 20, 1500
DATED_SECONDS = (1e8, 1e11)
"""Other times count from the start of a trip, or are nonsense."""
_ARGUMENT = re.compile(
    r"(?<!\S)(time_(column|unit|format)|source_column|header_line|trailing_separator"
    r"|(?<=pass )(dbc|decimal|camera)|offset_seconds|^decimal)(?![\w/]|\.\w)"
)


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("path", type=Path, help="a log, a recording or a video, or a folder")
    parser.add_argument(
        "--dbc",
        type=Path,
        action="append",
        metavar="FILE",
        help="DBC file that decodes raw CAN frames; may be repeated",
    )
    parser.add_argument(
        "--signal", action="append", metavar="NAME", help="only this signal; may be repeated"
    )
    add_table_arguments(parser)
    parser.add_argument(
        "--camera", metavar="TEXT", help="only the frames whose path or topic contains this text"
    )
    parser.add_argument(
        "--offset-seconds",
        type=float,
        metavar="SECONDS",
        help="seconds to add to the camera's timestamps to match the logs' clock",
    )
    parser.add_argument(
        "--plot", type=Path, metavar="FILE.png", help="plot the signals to this file"
    )
    parser.add_argument("--json", action="store_true", help="print JSON")


def _run(arguments: argparse.Namespace) -> int:
    if arguments.plot is not None:
        _check_plot(arguments.plot)
    try:
        survey, skipped, camera = _survey_all(arguments)
    except SettingsError as error:
        error.args = (_with_flags(str(error)),)
        raise
    count, seconds = len(survey.files), duration(survey.seconds)
    title = f"{arguments.path}: {many(count, 'file')}, {seconds}"
    title += f", {many(len(survey.signals), 'signal')}"
    found = {
        "seconds": survey.seconds,
        "signals": [each.figures() for _, each in sorted(survey.signals.items())],
        "files": survey.files,
        "skipped_files": skipped,
        "camera": camera,
        "left_out": list(survey.left_out.values()),
        "assumptions": [
            each | {"text": _with_flags(each["text"])}
            for each in sorted(survey.assumptions.values(), key=lambda each: not each["is_warning"])
        ],
    }
    if arguments.json:
        print_json(found, is_strict=True)
    else:
        _show(title, found)
    if arguments.plot is not None:
        _plot(survey, title, arguments.plot)
    return 0


def _survey_all(arguments: argparse.Namespace) -> tuple[LogSurvey, dict[str, str], dict[str, Any]]:
    """Return the result of ``_survey``, and the camera's frames, which need no log."""
    from hetertrain._cli.data_frames import survey_frames
    from hetertrain._data.logs.survey import LogSurvey

    survey, skipped, failure = LogSurvey(), dict[str, str](), None
    try:
        survey, skipped = _survey(arguments)
        if qualified := survey.rival_names():
            survey, skipped = _survey(arguments, qualified)
    except LogError as error:
        failure = error
    # Without --signal, the most frequent signal stands for the labels. A ROS image has a header.
    ranked = sorted(survey.signals.values(), key=lambda e: ("header." in e.name, -e.samples))
    units = {each.name: each.unit for each in ranked}
    names = arguments.signal or list(units)[:1]
    camera = survey_frames(arguments, {name: units.get(name, "") for name in names})
    camera["notes"] = [*map(_with_flags, [str(failure)] * bool(failure) + camera["notes"])]
    if failure and not camera["clips"]:
        raise LogError(". ".join(camera["notes"][:2])) from failure
    return survey, skipped, camera


def _survey(
    arguments: argparse.Namespace, qualified: Sequence[str] = ()
) -> tuple[LogSurvey, dict[str, str]]:
    """Read all logs; return what they hold, and why each of the others was skipped.

    A signal is shown under one of the ``qualified`` names if that fits its file.
    """
    from hetertrain._cli.progress import track
    from hetertrain._data.logs.file_names import log_files, read_qualified
    from hetertrain._data.logs.files import dbc_paths, read_log
    from hetertrain._data.logs.survey import LogSurvey
    from hetertrain._data.logs.tabular.table_options import TABLE_OPTIONS, TableOptions
    from hetertrain_core.protocol.signals.names import unknown_signal

    root, wanted, dbc = arguments.path, arguments.signal, dbc_paths(arguments.dbc)
    table = TableOptions.of(**{name: getattr(arguments, name) for name in TABLE_OPTIONS})
    paths, skipped = _logs(root)
    table.check_effect(paths)
    missing = list(wanted or ())
    survey = LogSurvey(points=0 if arguments.plot is None else max(POINTS // len(paths), 2))
    names, errors = set[str](), []
    files = {p: p.name if p == root else p.relative_to(root).as_posix() for p in paths}
    pairs = zip(log_files(files, wanted or ()), log_files(files, qualified), strict=True)

    def read(path: Path, signals: Sequence[str]) -> Log:
        return read_log(path, signals or None, dbc=dbc, **table.arguments_for(path))

    with track("reads logs", len(paths)) as on_progress:
        for done, (file, (path, name, qualifiers)) in enumerate(pairs, 1):
            try:
                log = read_qualified(file, wanted or (), read)
            except SignalError:
                raise
            except (TableError, SettingsError) as error:
                errors.append(error)
                skipped[name] = _with_flags(str(error).removeprefix(f"{path}").lstrip(",: "))
            else:
                names.update(log.names())
                missing = [each for each in missing if not log.matches(each)]
                ordered = sorted(qualifiers, key=len)
                new = {each.removeprefix(f"{qualifiers[each]}."): each for each in ordered}
                shown = _shown_signals(log, wanted)
                survey.add(name, log, {new.get(key, key): each for key, each in shown.items()})
            if len(paths) > 1:
                on_progress(done)
    if not survey.files:
        raise errors[0]
    if missing:
        if reason := dict(list(survey.left_out)).get(missing[0]):
            raise SignalError(f"there is no signal {missing[0]!r}: {reason}")
        raise SignalError(unknown_signal(missing[0], names))
    return survey, skipped


def _shown_signals(log: Log, wanted: list[str] | None) -> dict[str, Signal]:
    if wanted and not log.sources:
        return {name: each for name in wanted if (each := log.find(name)) is not None}
    chosen = {each for name in wanted or () for each in log.matches(name)}
    pairs = zip(log.names(), log.signals, strict=True)
    return {name: each for name, each in pairs if not wanted or each in chosen}


def add_table_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags that settle how an ambiguous table is read."""
    parser.add_argument("--time-column", metavar="NAME", help="name of a table's time column")
    parser.add_argument(
        "--time-unit",
        metavar="UNIT",
        help="unit of a time column that states none: s, ms, us, ns, min, h or days",
    )
    parser.add_argument(
        "--time-format",
        metavar="FORMAT",
        help="order in a table's dates (dmy, mdy or ymd), or a pattern of strptime",
    )
    parser.add_argument(
        "--source-column",
        action="append",
        metavar="NAME",
        help="column that tells vehicles, trips or sensors apart, or '' for none; may be repeated",
    )
    parser.add_argument(
        "--decimal", metavar="MARK", help="decimal mark of a table with cells such as 1,234: . or ,"
    )
    parser.add_argument(
        "--header-line", type=int, metavar="N", help="line of a CSV file that names the columns"
    )
    parser.add_argument(
        "--trailing-separator",
        action="store_true",
        default=None,
        help="accept CSV rows that end in an extra separator",
    )


def _with_flags(text: str) -> str:
    """Write the arguments that a reader's message names as this command's flags."""
    return _ARGUMENT.sub(lambda found: f"--{found[0].replace('_', '-')}", text)


def _logs(root: Path) -> tuple[list[Path], dict[str, str]]:
    """Return the logs, and why each linked or unreadable folder is left out."""
    from hetertrain._data.logs.files import OTHER_FORMATS, find_logs

    if not root.exists():
        raise SettingsError(f"there is no file or folder {root}")
    folders: list[Skipped] = []
    if not (paths := find_logs(root, folders.append)):
        raise LogError(f"{root} has no log. {folders[0].warnings[0] if folders else OTHER_FORMATS}")
    return paths, {Path(e.path).relative_to(root).as_posix(): e.warnings[0] for e in folders}


def _check_plot(path: Path) -> None:
    if path.suffix.lower() != ".png" or not path.parent.is_dir():
        raise SettingsError(f"--plot takes a file NAME.png in a folder that exists, not {path}")
    if find_spec("matplotlib") is None:
        raise SettingsError(f"--plot needs matplotlib: {install_advice('logs')}")
    from hetertrain._data.logs.plot import is_plot
    from hetertrain_core.storage.outputs import check_file

    check_file(path, is_plot)


def _plot(survey: LogSurvey, title: str, path: Path) -> None:
    from hetertrain._data.logs.plot import draw
    from hetertrain_core.storage.database import store_errors

    if not survey.plotted:
        raise LogError("no signal has a sample, so there is nothing to plot")
    if len(survey.plotted) < sum(each.samples > 0 for each in survey.signals.values()):
        title += f"; {len(survey.plotted)} are drawn, choose with --signal"
    with store_errors(f"write {path}"):
        draw(survey, title, path)
    sys.stderr.write(f"plot: {path}\n")


def _show(title: str, found: dict[str, Any]) -> None:
    """Print the result on standard output, and how it came about on standard error."""
    files = found["files"]
    if files:
        _say([title, ""])
        heads = ("signal", "unit", "samples", "Hz", "min", "mean", "max", "gaps")
        print_table(heads, map(_signal_row, found["signals"]))
        _show_files(files, "file", ("signals",))
    if clips := found["camera"]["clips"]:
        count, labelled = (sum(each[key] for each in clips) for key in ("frames", "labelled"))
        labels = ", ".join(found["camera"]["labels"]) or "signals"
        _say(["", f"{many(count, 'camera frame')}, {labelled:,} labelled with {labels}"])
        _show_files(clips, "clip", ("frames", "labelled"))
    sys.stdout.flush()
    sys.stderr.writelines(f"{printable(line)}\n" for line in _notes(found))


def _show_files(files: list[dict[str, Any]], kind: str, counts: tuple[str, ...]) -> None:
    rows = (
        [
            each[kind],
            _date(each["start"]),
            duration(each["seconds"]),
            *(f"{each[n]:,}" for n in counts),
        ]
        for each in files[:FILES_SHOWN]
    )
    _say([""])
    print_table((kind, "start (UTC)", "length", *counts), rows)
    if len(files) > FILES_SHOWN:
        _say([f"and {many(len(files) - FILES_SHOWN, f'more {kind}')}; --json lists all"])


def _notes(found: dict[str, Any]) -> Iterator[str]:
    num_files = len(found["files"])
    columns = [e | {"text": f"{e['column']}: {e['reason']}"} for e in found["left_out"]]
    yield from _section("columns left out:", columns, num_files, len(columns))
    for title, is_warning in (("warnings:", True), ("assumed:", False)):
        notes = [each for each in found["assumptions"] if each["is_warning"] == is_warning]
        yield from _section(title, notes, num_files, FILES_SHOWN)
    yield from _skipped(found["files"], found["skipped_files"])
    if camera := found["camera"]["notes"]:
        yield from ("", "camera:", *(f"  {each}" for each in camera))


def _skipped(files: list[dict[str, Any]], skipped: dict[str, str]) -> Iterator[str]:
    from hetertrain._data.skipped import Skipped

    parts = [Skipped(each["file"], each["skipped_rows"], each["skipped_cells"]) for each in files]
    notes = [str(Skipped(name, reason=why)) for name, why in skipped.items()]
    notes += map(str, filter(None, parts))
    notes += [f"{each['file']}: its time jumps back" for each in files if each["time_jumps_back"]]
    if empty := sum(not each["signals"] for each in files):
        notes.insert(0, f"no samples in {many(empty, 'file')}: check --dbc and --signal")
    rows, cells = sum(each.rows for each in parts), sum(each.cells for each in parts)
    counts = (many(len(skipped), "file"), many(rows, "row"), many(cells, "cell"))
    yield from ("", "skipped: {}, {} and {}".format(*counts), *notes[:FILES_SHOWN])
    if len(notes) > FILES_SHOWN:
        yield f"and {len(notes) - FILES_SHOWN:,} more; --json lists all"


def _section(title: str, notes: list[dict[str, Any]], num_files: int, shown: int) -> Iterator[str]:
    if notes:
        yield from ("", title)
    for each in notes[:shown]:
        first, *others = each["files"]
        where = first + f" and {many(len(others), 'more file')}" * bool(others)
        yield f"  {where}: {each['text']}" if num_files > 1 else f"  {each['text']}"
    if len(notes) > shown:
        yield f"  and {len(notes) - shown:,} more; --json lists all"


def _signal_row(signal: dict[str, Any]) -> list[str]:
    gaps = f"{signal['gaps']:,}"
    if signal["gaps"]:
        gaps += f", longest {duration(signal['longest_gap_seconds'])}"
    figures = [_number(signal["rate_hz"], 3), *(_number(signal[k]) for k in ("min", "mean", "max"))]
    return [signal["name"], signal["unit"], f"{signal['samples']:,}", *figures, gaps]


def _date(seconds: float | None) -> str:
    if seconds and DATED_SECONDS[0] < seconds < DATED_SECONDS[1]:
        return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S}"
    return "no date"


def _say(lines: Iterable[str]) -> None:
    sys.stdout.writelines(f"{printable(line)}\n" for line in lines)


def _number(value: float | None, digits: int = 5) -> str:
    if value is None:
        return "–"
    return f"{value:,.0f}" if 1000 <= abs(value) < 1e7 else f"{value + 0.0:.{digits}g}"


DATA_SHOW = Command(
    name="data show",
    help="list the signals of logs or recordings, with rates, ranges and gaps, and camera frames",
    run=_run,
    add_arguments=_add_arguments,
)
