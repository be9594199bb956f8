"""The names under which a vehicle was enrolled before.

Each name has its own folder in the state directory, and several vehicles may share that directory.
Only this list tells which of the other folders hold the same vehicle's data.
"""

from pathlib import Path

from hetertrain_core.base.errors import StoreError
from hetertrain_core.protocol.topics import is_name
from hetertrain_core.storage.files import write_whole

FILE = "earlier-names"


def earlier_names(folder: Path) -> list[str]:
    """Return the earlier names of the vehicle whose state is in ``folder``.

    Raises:
        StoreError: the list cannot be read.
    """
    try:
        names = (folder / FILE).read_text(encoding="ascii", errors="replace").split()
    except FileNotFoundError, NotADirectoryError:
        return []
    except OSError as error:
        raise StoreError(f"cannot read {folder / FILE}: {error}") from error
    return [name for name in names if is_name(name) and name != folder.name]


def record_renaming(old: Path, new: Path) -> None:
    """Record that the vehicle of the folder ``old`` continues in the folder ``new`` beside it.

    Raises:
        StoreError: the list cannot be read or written.
    """
    names = sorted({old.name, *earlier_names(old), *earlier_names(new)})
    write_whole(new / FILE, ("".join(f"{name}\n" for name in names).encode(),))
