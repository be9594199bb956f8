"""Finds the logs in a folder, and decodes one with its format."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from hetertrain._data.logs.cache_files import temporary_folder
from hetertrain._data.logs.folders import walk
from hetertrain._data.logs.formats.text_lines import blocks_of
from hetertrain._data.logs.log import Log, SignalSelection, check_size
from hetertrain._data.logs.tabular.table_options import TableOptions
from hetertrain._data.skipped import Skipped
from hetertrain_core.base.errors import HetertrainError, LogError, SettingsError, install_advice
from hetertrain_core.base.log_formats import FORMATS, format_of, suffixes

if TYPE_CHECKING:
    import can

FILES_MAX = 20_000
OTHER_FORMATS = (
    f"A log's name ends in one of {', '.join(suffixes())}. Save any other log as a CSV table with "
    "a header, a column for the time, one for each signal, and one for any images' names"
)
Paths = Path | str | Iterable[Path | str] | None


def find_logs(source: Path, on_left_out: Callable[[Skipped], None] = lambda _: None) -> list[Path]:
    """Return a file itself, or the logs below a folder in order, as ``folders.walk`` finds them.

    Raises:
        SettingsError: there are more than ``FILES_MAX``.
    """
    if source.is_file():
        return [source]
    found: list[Path] = []
    for folder, names in walk(source, on_left_out):
        found += [folder / name for name in names if format_of(name)]
        if len(found) > FILES_MAX:
            raise SettingsError(f"{source} has more than {FILES_MAX:,} logs: read a subfolder")
    return sorted(found)


def dbc_paths(dbc: Paths) -> tuple[Path, ...]:
    """Return the DBC files that an argument names.

    Raises:
        SettingsError: one does not exist.
    """
    paths = tuple(map(Path, [dbc] if isinstance(dbc, Path | str) else dbc or ()))
    for path in paths:
        if not path.is_file():
            advice = "; a task finds one in its package folder under Path(__file__).parent"
            raise SettingsError(
                f"there is no DBC file {path}{advice * (not path.is_absolute())}"
            ).data_free("a DBC file is missing")
    return paths


def read_log(
    path: Path | str,
    signals: Iterable[str] | None = None,
    *,
    dbc: Paths = None,
    time_column: str | None = None,
    time_unit: str | None = None,
    time_format: str | None = None,
    source_column: str | Iterable[str] | None = None,
    decimal: Literal[".", ","] | None = None,
    header_line: int | None = None,
    trailing_separator: bool = False,
) -> Log:
    """Decode one log file into the raw samples of its signals, without resampling.

    Args:
        path: a CSV, Parquet, MDF4, MCAP, candump, ASC, BLF or TRC file. The suffix selects the
            format.
        signals: the names of the signals to decode, by default all. The other signals are listed
            without samples.
        dbc: one or more DBC files, for raw CAN frames.
        time_column: the name of a table's time column. By default the column is detected.
        time_unit: the unit of a time column that states none: s, ms, us, ns, min, h or days.
        time_format: the order in a table's dates (dmy, mdy or ymd), or a pattern of ``strptime``.
        source_column: one or more columns that tell a table's vehicles, trips or sensors apart. An
            empty text says that all rows have one source.
        decimal: a table's decimal mark, for a cell such as ``1,234``. By default it is detected.
        header_line: the line of a CSV file that names the columns, from 1. By default it is
            detected.
        trailing_separator: whether empty cells beyond a CSV header's are known to be no sign of
            shifted columns.

    Returns:
        A ``Log``, in which each signal has its own ``times`` in seconds and its ``values``.

    Raises:
        LogError: the file is damaged, ambiguous or too large; ``TableError`` for a table.
        SettingsError: an argument is invalid, or a library or a DBC file is missing or unusable.

    Example:
        >>> from hetertrain import read_log
        >>> log = read_log("logs/monday.csv")
        >>> log.names(), log["Speed"].unit
        (['Speed', 'Pedal'], 'km/h')
    """
    path, names = Path(path), [signals] if isinstance(signals, str) else signals
    table = TableOptions.of(
        time_column, time_unit, time_format, source_column, decimal, header_line, trailing_separator
    )
    table.check_effect([path])
    selection = SignalSelection(None if names is None else frozenset(names), dbc_paths(dbc), table)
    return decode_log(path, selection)


def decode_log(path: Path, selection: SignalSelection) -> Log:
    """Decode a file with the reader of its format, and raise the errors of ``read_log``."""
    with _typed_errors(path):
        if path.suffix.lower() == ".vbo":
            raise LogError("VBOX files are not supported: export the log as CSV")
        if (name := format_of(path)) is None:
            raise LogError(f"a log's name ends in one of {', '.join(suffixes())}")
        _check_file(path)
        log: Log = import_module(f"hetertrain._data.logs.formats.{name}").read(path, selection)
    return log


def read_frames(path: Path | str) -> Iterator[can.Message | None]:
    """Yield a CAN log's raw frames in the order of the file, and None for each damaged one.

    Times are those of ``read_log``, and ``channel`` is the name of the bus, such as ``CAN1`` or
    ``can0``. Error frames and remote frames may be among them. Text is read as it is needed, so
    errors are raised during the iteration.

    Raises:
        LogError: the file is damaged or too large, or holds no raw frames.
        SettingsError: a library is missing.
    """
    with _typed_errors(path := Path(path)):
        from hetertrain._data.logs.formats.can_frames import with_bus_names

        yield from with_bus_names(_frames(path))


def _frames(path: Path) -> Iterator[can.Message | None]:
    from hetertrain._data.logs.formats.can_frames import python_can_frames

    _check_file(path)
    if (name := format_of(path)) and "can" in FORMATS[name].libraries:
        yield from import_module(f"hetertrain._data.logs.formats.{name}").frames(path, set())
    elif not name and path.suffix.lower() == ".gz" and format_of(path.stem):
        with temporary_folder() as folder:
            with (expanded := Path(folder, path.stem)).open("wb") as file:
                file.writelines(blocks_of(path))
            yield from _frames(expanded)
    else:
        yield from python_can_frames(path)


def _check_file(path: Path) -> None:
    if not path.is_file():  # Opening a pipe would block.
        raise LogError("there is no such file")
    check_size(path.stat().st_size)


@contextmanager
def _typed_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except LogError as error:
        named = LogError(f"{path}: {str(error).removeprefix(f'{path}: ')}")
        raise (named.ambiguous() if error.is_ambiguous else named) from error
    except HetertrainError, MemoryError:
        raise
    except Exception as error:  # The libraries raise all kinds for a damaged file.
        if isinstance(error, ImportError) and _is_library(error.name or ""):
            raise SettingsError(f"{path} needs {error.name}: {install_advice('logs')}").data_free(
                f"a log needs {error.name}: {install_advice('logs')}"
            ) from error
        # Their messages may quote the data, and a task's errors reach the operator.
        kind = error.strerror if isinstance(error, OSError) else None
        raise LogError(f"{path}: it cannot be read ({kind or type(error).__name__})") from error


def _is_library(module: str) -> bool:
    return any(module.partition(".")[0] in each.libraries for each in FORMATS.values())
