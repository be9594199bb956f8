"""What the modes leave to a machine's other users."""

import stat
from pathlib import Path


def open_files(folder: Path) -> list[Path]:
    """Return the files below a folder that the group or others can reach, and read or write."""
    found = []
    for path in sorted(folder.iterdir()):
        mode = path.lstat().st_mode
        if stat.S_ISDIR(mode) and mode & 0o011:
            found += open_files(path)
        elif stat.S_ISREG(mode) and mode & 0o066:
            found.append(path)
    return found
