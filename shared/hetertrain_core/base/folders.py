"""Decides how a folder with a ``task.py`` is imported."""

import re
from importlib.machinery import all_suffixes
from pathlib import Path

TASK_MODULE, TASK_FILE = "task", "task.py"
DEFAULTS_SUFFIX = ".defaults.json"
"""Ends the name of a package's file with the parameters that decide its task's tensors. It lies
beside the task's top-level module."""


def is_task_folder(path: Path) -> bool:
    """Tell whether a path is a folder that can be named as a task."""
    return (path / "__init__.py").is_file() or (path / TASK_FILE).is_file()


def module_files(module: str) -> set[str]:
    """Return the names of which a package must have one, if a task's module is its own."""
    path = module.replace(".", "/")
    return {path + end for end in (*all_suffixes(), "/__init__.py", f"/{TASK_FILE}")}


def is_script_folder(path: Path) -> bool:
    """Tell whether a folder's ``task.py`` is a top-level module, which imports its neighbours by
    their plain names. It is not if the folder has an ``__init__.py``, or is imported as a package.
    """
    if (path / "__init__.py").is_file() or not (path / TASK_FILE).is_file():
        return False
    pattern = r"from\s+\."
    if not (path / path.name).is_dir() and not (path / f"{path.name}.py").is_file():
        # The folder may also just be named after a library that the task imports.
        own = "|".join(re.escape(each.stem) for each in path.iterdir())
        pattern += rf"|(from|import)\s+{re.escape(path.name)}(\.|\s+import[\s(]+)({own})\b"
    text = (path / TASK_FILE).read_text(encoding="utf-8", errors="replace")
    return re.search(rf"^[ \t]*({pattern})", text, re.MULTILINE) is None
