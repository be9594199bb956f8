"""What readers of tables, logs and frames left out or doubt, for whoever runs the task to show.

It depends on the data, so paths and reasons stay on the machine that read it.
"""

import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

from hetertrain_core.base.acceptance import Finding, suspicion
from hetertrain_core.base.text import printable

WARNINGS_SHOWN = 5


@dataclass(frozen=True, slots=True)
class Skipped:
    """A report of what a reader left out of one file, and of what may be wrong with the rest."""

    path: str
    """The path of the file that was read or skipped."""
    rows: int = 0
    """The number of incomplete or damaged rows, CAN frames or messages."""
    cells: int = 0
    """The number of values that are not numbers, or are marked as invalid."""
    reason: str = ""
    """Why the whole file was skipped. The text is empty if the file was read."""
    warnings: tuple[str, ...] = ()
    """Sentences about what can harm training unnoticed, such as a coarse clock."""
    frames: int = 0
    """The number of camera frames that are damaged, deleted or without a time."""
    is_ambiguous: bool = False
    """Whether the file was skipped although it is sound, until an argument says how to read it."""

    def __bool__(self) -> bool:
        return bool(self.rows or self.cells or self.frames or self.reason or self.warnings)

    def __str__(self) -> str:
        if self.reason:
            return printable(f"{self.path}: skipped the file: {self.reason}")
        counts = ((self.rows, "row"), (self.cells, "cell"), (self.frames, "frame"))
        what = " and ".join(f"{n:,} {noun}{'s' * (n != 1)}" for n, noun in counts if n)
        if not self.warnings:
            return printable(f"{self.path}: skipped {what or 'nothing'}")
        sentences = [f"skipped {what}."] * bool(what) + list(self.warnings[:WARNINGS_SHOWN])
        if (more := len(self.warnings) - WARNINGS_SHOWN) > 0:
            sentences.append(f"'hetertrain data show' lists {more:,} more.")
        return printable(f"{self.path}: {' '.join(sentences)}")


_listeners: list[Callable[[Skipped], None]] = []


def report(skipped: Skipped) -> None:
    """Announce the result of reading a file, even a clean one. Without a listener, warn."""
    for listener in _listeners:
        listener(skipped)
    if skipped and not _listeners:
        warnings.warn(str(skipped), stacklevel=3)


@contextmanager
def listening(listener: Callable[[Skipped], None]) -> Iterator[None]:
    """Pass on what this process reports meanwhile."""
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)


def without_repeats(files: Sequence[Skipped]) -> Iterator[Skipped]:
    """Keep each warning for the first file that has it, and add the number of such files."""
    counts = Counter(warning for each in files for warning in each.warnings)
    for each in files:
        firsts = [(text, counts.pop(text)) for text in each.warnings if text in counts]
        texts = tuple(text + f" This concerns {n:,} files." * (n > 1) for text, n in firsts)
        yield replace(each, warnings=texts) if each.warnings else each


def findings(files: Sequence[Skipped]) -> list[Finding]:
    """Judge the readers' reports. An ambiguous file is an error, because every vehicle would skip
    all files of its kind. Damage and doubts are warnings.
    """
    ambiguous = summary([each for each in files if each.is_ambiguous])
    others = summary([each for each in files if not each.is_ambiguous])
    return [Finding("data_ambiguous", text) for text in ambiguous] + [
        suspicion("data_skipped", text) for text in others
    ]


def summary(files: Sequence[Skipped], shown: int = 5) -> list[str]:
    """Describe the first files, whole ones and warnings first, and count the rest."""
    files = sorted(filter(None, files), key=lambda each: (not each.reason, not each.warnings))
    lines, rest = [str(each) for each in files[:shown]], files[shown:]
    if rest:
        rows, cells = sum(each.rows for each in rest), sum(each.cells for each in rest)
        whole, frames = sum(bool(each.reason) for each in rest), sum(each.frames for each in rest)
        lines.append(
            f"in {len(rest):,} more files: skipped {whole:,} files, {rows:,} rows, {cells:,} cells"
            + f", {frames:,} frames" * bool(frames)
        )
    return lines
