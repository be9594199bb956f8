"""Names the files beside a task that it needs and its package lacks, and the line that lists them.

A failed dry run names such a file itself. The task's source names those that no stage has missed,
for example because the dry run had no data.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from hetertrain._sandbox.task_bases import is_signal_task
from hetertrain_core.base.acceptance import Finding, suspicion
from hetertrain_core.base.text import first_of, printable
from hetertrain_core.releases.packages.named_paths import named_paths
from hetertrain_core.releases.packages.task_files import TaskFiles, is_code

UNLISTED = "file_unlisted"
MATCHES_MAX = 256
"""So many files of a folder or a pattern are examined."""


class UnpackedFiles:
    """Compares the files around a task with its package."""

    def __init__(self, source: Path, task: str, code: Path) -> None:
        """``code`` is the unpacked package of ``source``, and ``task`` is ``module:Class``."""
        self._task, self._code = task, code
        self._files = TaskFiles(source, task.partition(":")[0])

    def advice_on(self, cause: str) -> str:
        """Advise on a failure that names a file which the package lacks, or else return ""."""
        code = re.escape(self._code.name)
        names = re.findall(rf"""(?:/{code}/|directory: '|DBC file )([^/'";:][^'";:]*)""", cause)
        names += [each.partition(" ")[0].rstrip(".,") for each in names]
        modules = re.findall(r"(?:task_unsupported: |No module named ')([\w.]+)", cause)
        names += [each.replace(".", "/") + end for each in modules for end in (".py", "")]
        for path in (self._files.root / name for name in names):
            with suppress(OSError):  # The text may be no file's name.
                if path.is_relative_to(self._files.folder) and self._lacks(path):
                    text = f"{self._files.name_of(path)} is not in the package"
                    return printable(f"{text}. {self._remedy([path])}")
        return ""

    def findings(self) -> list[Finding]:
        """Return errors for the files that the task names, and warnings for those that it may."""
        named: dict[Path, str] = {}
        for module in (each for each in self._files.modules if each.suffix == ".py"):
            for path, line in named_paths(module):
                named.setdefault(path, f"{self._files.name_of(module)}:{line}")
        if is_signal_task(self._task, self._code):
            for path in sorted(self._files.entry.parent.glob("[!.]*.[dD][bB][cC]")):
                named.setdefault(path, "a SignalTask")
        certain, doubts = dict[Path, str](), list[Finding]()
        for pattern, place in named.items():
            with suppress(OSError, ValueError):  # The text may be no file's name.
                if (inside := self._files.normal(pattern)) is None:
                    continue
                if not inside.is_file():
                    doubts += self._doubts(inside, place)
                elif self._lacks(inside):
                    certain.setdefault(inside, place)
        if not certain:
            return doubts
        uses = [f"{place} uses {self._files.name_of(path)}" for path, place in certain.items()]
        text = printable(f"{first_of(uses, 8)}, which the package lacks")
        return [Finding(UNLISTED, text, printable(self._remedy(list(certain))))]

    def _doubts(self, pattern: Path, place: str) -> Iterator[Finding]:
        """Warn of a folder or a pattern, unless the task has listed some of its files."""
        if any(module.is_relative_to(pattern) for module in self._files.modules):
            return  # The task's own folder is only the beginning of other paths.
        found = sorted(islice(self._files.matches(pattern), MATCHES_MAX))
        others = [path for path in found if not is_code(path) and not self._files.refusal_of(path)]
        others = [path for path in others if path.name != "requirements.txt"]
        if others and all(map(self._lacks, others)):
            names = first_of([self._files.name_of(path) for path in others], 3)
            text = f"{place} may use {names}, which the package lacks"
            yield suspicion(UNLISTED, printable(text), printable(self._remedy(others[:1])))

    def _lacks(self, path: Path) -> bool:
        return path.exists() and not (self._code / self._files.name_of(path)).exists()

    def _remedy(self, paths: list[Path]) -> str:
        if refusal := next(filter(None, map(self._files.refusal_of, paths)), ""):
            return f"It cannot be sent: {refusal}"
        return (
            f"If every vehicle may have it, write this line in {self._files.entry.name}: "
            f"{self._files.line_for(paths)}"
        )
