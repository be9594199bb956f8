"""Lists the files below a data folder, and names the folders that it leaves out."""

import os
from collections.abc import Callable, Iterator, Sequence
from itertools import takewhile
from pathlib import Path

from hetertrain._data.skipped import Skipped

_LINKED = "The linked folder {!r} is left out: move it here, or bind-mount it."
_BROKEN = "The link {!r} is left out, because its target is missing or inaccessible."


def walk(root: Path, on_left_out: Callable[[Skipped], None]) -> Iterator[tuple[Path, list[str]]]:
    """Yield each folder with the sorted names of its files. Hidden entries are ignored.

    Links to folders are not followed, since a vehicle's sandbox could not read behind them, and its
    trainer would not notice changes there.
    """

    def leave_out(path: Path, why: str) -> None:
        warning = why.format(path.relative_to(root).as_posix())
        on_left_out(Skipped(str(path), warnings=(warning,)))

    waiting = [root]
    while waiting:
        folder, names, folders = waiting.pop(), [], []
        try:
            with os.scandir(folder) as entries:
                for entry in (each for each in entries if not each.name.startswith(".")):
                    if entry.is_dir(follow_symlinks=False):
                        folders.append(folder / entry.name)
                    elif entry.is_symlink() and not os.path.isfile(entry):  # noqa: PTH113  # never raises
                        if why := _loss_behind(folder / entry.name, root):
                            leave_out(folder / entry.name, why)
                    else:
                        names.append(entry.name)
        except FileNotFoundError, NotADirectoryError:
            continue
        except OSError as error:
            leave_out(folder, f"The folder {{!r}} cannot be read ({error.strerror}).")
        waiting += sorted(folders, reverse=True)
        yield folder, sorted(names)


def normalised(path: Path) -> Path:
    """Return an absolute path without ``..``. Other links stay, since ``try`` links each file."""
    parts = path.absolute().parts
    end = len(parts) - parts[::-1].index("..") if ".." in parts else 0
    return Path(os.path.realpath(Path(*parts[:end])), *parts[end:]) if end else path.absolute()


def common_length(one: Sequence[str], other: Sequence[str]) -> int:
    """Return how many leading parts two paths share."""
    return sum(takewhile(bool, map(str.__eq__, one, other, strict=False)))


def _loss_behind(link: Path, root: Path) -> str:
    """Say what is lost with a link. One such as ``latest`` leads to files that are read anyway."""
    if not os.path.isdir(link):  # noqa: PTH112  # never raises
        return _BROKEN
    parts = Path(os.path.relpath(os.path.realpath(link), os.path.realpath(root))).parts
    return _LINKED * any(part.startswith(".") for part in parts)
