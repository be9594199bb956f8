"""Keeps the outputs of predictions until their truth arrives: first in memory, then on disk.

A truth that comes quickly costs no write. The rest is saved in one transaction every few seconds,
within an allowance of bytes that protects the flash. ``add`` never waits for the disk.
"""

import math
import threading
import zlib
from collections import OrderedDict
from collections.abc import Collection
from dataclasses import dataclass

from hetertrain._inference.background import Warnings
from hetertrain._inference.graph.interface import Arrays
from hetertrain._inference.scoring.error_reports import ReportSubject
from hetertrain._inference.scoring.losses import Loss
from hetertrain._inference.scoring.pending_file import PendingFile
from hetertrain._inference.shadow.shadow_process import decode, encode
from hetertrain._inference.shadow.shadow_run import Answer
from hetertrain_core.base.errors import StoreError

SAVE_SECONDS = 3.0
MEMORY_BYTES_MAX, ENTRY_BYTES = 1 << 26, 1024
BURST_BYTES, BYTES_PER_SECOND = 1 << 24, 1 << 14
ABSENT_KEYS_MAX = 1 << 15


@dataclass(slots=True, eq=False)
class PendingPrediction:
    """A prediction that awaits its truth."""

    subject: ReportSubject
    outputs: Arrays
    """The active model's; empty if it has failed."""
    answer: Answer | None
    is_reported: bool
    """Whether the active model's failure has been reported already."""
    is_saved: bool = False

    @property
    def is_complete(self) -> bool:
        """Whether the shadow has nothing more to add."""
        return self.answer is None or self.answer.done()

    @property
    def size_bytes(self) -> int:
        """An estimate of the memory that both models' outputs take."""
        return ENTRY_BYTES + 2 * sum(int(each.nbytes) for each in self.outputs.values())

    @property
    def other(self) -> Arrays | None:
        """The shadow's outputs, if it has answered."""
        return self.answer.result() if self.answer and self.answer.done() else None

    def to_bytes(self) -> bytes:
        """Encode the entry. zlib adds the checksum that SQLite lacks."""
        return zlib.compress(encode((self.subject, self.is_reported, self.outputs, self.other)), 1)

    @classmethod
    def from_bytes(cls, content: bytes) -> PendingPrediction:
        """Undo ``to_bytes``; raises ``StoreError`` if they are damaged."""
        try:
            names, is_reported, outputs, other = decode(zlib.decompress(content))
            active, shadow, watched, burst, *output = names  # What 0.7.0 stored has no output.
            subject = ReportSubject(active, shadow, tuple(watched), burst, *output)
            (answer := Answer()).set_result(other)
            return cls(subject, outputs, answer, is_reported, is_saved=True)
        except (zlib.error, TypeError, ValueError) as error:
            raise StoreError(f"a stored prediction is damaged: {error}") from error


class PendingPredictions:
    """The entries by key; without a ``file``, only in memory. One thread at a time may ``save``."""

    def __init__(self, file: PendingFile | None, warn: Warnings) -> None:
        self._file, self._warn, self._lock = file, warn, threading.RLock()
        self._entries: OrderedDict[str, PendingPrediction] = OrderedDict()
        self._unsaved: dict[str, float] = {}
        """When each entry was added whose final form is still to be written."""
        self._gone: set[str] = set()
        """The keys that are still to be deleted from the file."""
        self._absent: OrderedDict[str, Loss] = OrderedDict()
        self.is_shared = file is not None
        """Whether other processes can add entries."""
        self._size_bytes, self._allowance_bytes, self._saved_at = 0, 0.0, -math.inf
        self._hopeless_bytes = math.inf
        """Outputs of this size were too large even when compressed, which takes seconds."""

    def __bool__(self) -> bool:
        return bool(self._entries or (self._file and self._file.has_rows))

    def add(self, key: str, entry: PendingPrediction, now: float) -> None:
        """Keep an entry in place of any other with this key."""
        with self._lock:
            self._forget(key)
            self._absent.pop(key, None)
            while self._entries and self._size_bytes + entry.size_bytes > MEMORY_BYTES_MAX:
                self._forget(oldest := next(iter(self._entries)))
                self.note_absent(oldest, Loss.PREDICTION_DROPPED)
                self._warn("predictions_dropped", "too many outputs in memory await their truth")
            self._entries[key], self._unsaved[key] = entry, now
            self._size_bytes += entry.size_bytes

    def find(self, keys: Collection[str]) -> dict[str, PendingPrediction]:
        """Return the entries of those keys that have one."""
        with self._lock:
            found = {key: self._entries[key] for key in keys if key in self._entries}
            missing = [key for key in keys if key not in found and key not in self._gone]
        try:
            for key, content in self._file.read(missing).items() if self._file and missing else ():
                try:
                    found[key] = PendingPrediction.from_bytes(content)
                except StoreError as error:  # The other entries are sound.
                    self._warn("predictions_not_read", error)
        except StoreError as error:
            self._warn("predictions_not_read", error)
        return found

    def note_absent(self, key: str, cause: Loss) -> None:
        """Remember why a key has no entry, for when its truth comes."""
        with self._lock:
            self._absent[key] = cause
            if len(self._absent) > ABSENT_KEYS_MAX:
                self._absent.popitem(last=False)

    def why_absent(self, key: str) -> Loss:
        """Return why a key has no entry, as far as this process knows."""
        return self._absent.get(key, Loss.UNKNOWN_KEY)

    def remove(self, key: str) -> None:
        """Forget a key, so that no truth counts twice."""
        with self._lock:
            self._forget(key)
            if self._file and len(self._gone) < MEMORY_BYTES_MAX // ENTRY_BYTES:
                self._gone.add(key)

    def save(self, now: float, *, is_forced: bool = False) -> None:
        """Bring the file up to date, if that is due. What cannot be written stays in memory."""
        if self._file is None or not (is_forced or now >= self._saved_at + SAVE_SECONDS):
            return
        earned_bytes, self._saved_at = (now - self._saved_at) * BYTES_PER_SECOND, now
        self._allowance_bytes = min(BURST_BYTES, self._allowance_bytes + earned_bytes)
        with self._lock:
            due = {
                k: self._entries[k] for k, t in self._unsaved.items() if is_forced or t < now - 1
            }
            gone = set(self._gone)
        complete = {key for key, entry in due.items() if entry.is_complete}
        new = self._encoded({k: each for k, each in due.items() if not each.is_saved})
        changed = self._encoded({k: due[k] for k in complete if due[k].is_saved})
        try:
            is_needed = new or changed or (gone and self._file.has_rows)
            for key in self._file.write(gone, new, changed) if is_needed else ():
                self.note_absent(key, Loss.PREDICTION_DROPPED)
                self._warn("predictions_dropped", "too many outputs on disk await their truth")
        except StoreError as error:
            self._warn("predictions_not_saved", error)
            return
        with self._lock:
            # A key that was observed during the write has yet to be deleted.
            self._gone -= gone - (new.keys() - self._entries.keys())
            for key in (key for key in due if self._entries.get(key) is due[key]):
                due[key].is_saved |= key in new
                if not due[key].is_saved:
                    del self._unsaved[key]
                elif key in complete:
                    self._forget(key)

    def _encoded(self, entries: dict[str, PendingPrediction]) -> dict[str, bytes]:
        rows = {}
        for key, entry in entries.items():
            if (content := self._allowed(entry)) is not None:
                rows[key] = content
                self._allowance_bytes -= len(content)
            else:
                reason = "so many outputs would wear the disk: give fewer predictions a key"
                self._warn("predictions_not_saved", reason, "allowance")
        return rows

    def _allowed(self, entry: PendingPrediction) -> bytes | None:
        """Encode an entry; return None if it may not be written."""
        arrays = (*entry.outputs.values(), *(entry.other or {}).values())
        num_bytes = sum(each.nbytes for each in arrays)
        if self._allowance_bytes <= 0 or num_bytes >= self._hopeless_bytes:
            return None
        if len(content := entry.to_bytes()) <= BURST_BYTES:
            return content
        self._hopeless_bytes = num_bytes
        return None

    def _forget(self, key: str) -> None:
        self._unsaved.pop(key, None)
        if (entry := self._entries.pop(key, None)) is not None:
            self._size_bytes -= entry.size_bytes
