"""What of a trainer outlives ignition: its personal tensors, its position in the data, the progress
of its schedules, the state that its task declares, and the number of its starts.

None is worth a failure of training, so a disk that fails is only logged. No step waits for the disk
either: each file is synced and replaced by a thread of its own, and until then the older one stays.
"""

import io
import json
import sys
import time
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, cast

import msgpack
import numpy as np
from torch import nn

from hetertrain._task import Task, read_tensors
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.learning.layout import Array, matches
from hetertrain_core.storage.files import write_whole
from hetertrain_core.storage.notes import seal, unseal
from hetertrain_core.storage.records import RecordFile
from hetertrain_core.storage.vector_file import SAVE_SECONDS
from hetertrain_core.storage.writer import DiskJob, WriterThreads, nothing
from hetertrain_vehicle.trainer.data.batches import ReadPosition
from hetertrain_vehicle.trainer.optimizer.schedules import SchedulerState, TrainingProgress
from hetertrain_vehicle.trainer.own_buffers import loss_weights

STARTS, PERSONAL, POSITION = "starts", "personal.npz", "position.json"
SCHEDULE, DECLARED = "schedule.json", "declared.msgpack"
_POSITION = RecordFile[tuple[int, tuple[int, ...], str]](POSITION, (0, (), ""))
"""The fields of a ``ReadPosition``, and the stamp of the data's files."""
POSITION_SECONDS_MIN, POSITION_SECONDS_MAX = 1.0, 60.0
"""Between two writes of position or progress; a power cut repeats the steps since the last."""
_TRAINED_ONLY = "trained_only"
SAVE_BYTES_PER_SECOND = 1 << 14
"""Large personal layers and declared states are saved less often, to spare the flash."""


class TrainerState:
    """One job's folder on one vehicle; None: nothing is kept."""

    def __init__(self, folder: Path | None, *, has_threads: bool = False) -> None:
        """Unless it ``has_threads``, a file is written at once, and ``close`` is not needed."""
        self._folder, self._has_threads = folder, has_threads
        self._writers: dict[str, WriterThreads] = {}
        self._writing: set[str] = set()
        """The files that are on their way to the disk. Only a last save may queue behind one."""
        self._position, self._steps, self._loaded_steps = ReadPosition(), 0, 0
        self._due: dict[str, tuple[float, float]] = {}
        """For each file, the time of its next write and the pause after that."""
        self._save_at = time.monotonic() + SAVE_SECONDS
        self._declared_crc, self._declared_at = 0, time.monotonic()
        """The checksum and time of the declared state's last write; at first 0 and the start."""

    def count_start(self) -> int:
        """Return this start's number, from 1; 0: starts are not counted."""
        if self._folder is None:
            return 0
        start, path = 1, self._folder / STARTS
        with suppress(OSError, ValueError):
            start += int(path.read_text(encoding="utf-8"))
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            path.write_text(str(start), encoding="utf-8")  # Not synced: a loss repeats an order.
        except OSError as error:
            get_logger().warning("start_not_counted", error=str(error))
        return start

    def load_personal(self, task: Task, model: nn.Module) -> dict[str, Array]:
        """Return the saved personal tensors, if they are whole and this model has their names."""
        if self._folder is None or not (path := self._folder / PERSONAL).exists():
            return {}
        try:
            with np.load(io.BytesIO(path.read_bytes()), allow_pickle=False) as file:
                saved = {name[1:]: array for name, array in file.items() if name.startswith("/")}
                # Without the mark, a file has what was only built, too.
                built_only = set() if _TRAINED_ONLY in file else loss_weights(model)
        except Exception as error:  # a damaged archive raises errors of many kinds
            get_logger().error("personal_tensors_unusable", path=str(path), error=repr(error))
            return {}
        if saved.keys() - {name for name in read_tensors(model) if matches(name, task.local)}:
            get_logger().error("personal_tensors_unusable", path=str(path), error="another model")
            return {}
        return {name: array for name, array in saved.items() if name not in built_only}

    def save_personal(
        self, personal: Callable[[], Mapping[str, Array]], *, is_last: bool = False
    ) -> bool:
        """Write the personal tensors if that is due, and return whether it was. Those that diverged
        replace no good ones.
        """
        is_due = time.monotonic() >= self._save_at and PERSONAL not in self._writing
        if self._folder is None or not (is_last or is_due):
            return False
        # The slash keeps a tensor's name from being one of savez's own arguments.
        arrays, content = {f"/{name}": array for name, array in personal().items()}, io.BytesIO()
        np.savez(content, **arrays, **{_TRAINED_ONLY: True})  # type: ignore[arg-type]  # no key is allow_pickle
        self._save_at = time.monotonic() + max(SAVE_SECONDS, content.tell() / SAVE_BYTES_PER_SECOND)
        if arrays and all(np.isfinite(cast("Any", array)).all() for array in arrays.values()):
            self._write(PERSONAL, content.getbuffer(), "personal_tensors_not_kept")
        return True

    def load_position(self, stamp: str) -> ReadPosition:
        """Return how far the data was read; ``stamp`` names its present files."""
        if self._folder is None:
            return ReadPosition()
        try:
            batches, marks, saved_stamp = _POSITION.read(self._folder)
        except StoreError as error:
            get_logger().warning("position_unusable", error=str(error))
            return ReadPosition()
        position = ReadPosition(min(max(batches, 0), sys.maxsize), marks)
        self._position = position if saved_stamp == stamp else position.in_other_data()
        return self._position

    def save_position(self, position: ReadPosition, stamp: str, *, is_last: bool = False) -> None:
        """Write the position if it has moved, and that is due."""
        if position != self._position and self._is_due(POSITION, is_last=is_last):
            self._position = position
            text = _POSITION.to_json((position.batches, position.marks, stamp))
            self._write(POSITION, text.encode(), "position_not_kept")

    def load_progress(self) -> TrainingProgress:
        """Return how far earlier trainers have come in this job."""
        if self._folder is None:
            return TrainingProgress()
        try:
            text = unseal(json.loads((self._folder / SCHEDULE).read_bytes()))
            plain = json.loads(text or "")
            states = {name: SchedulerState(**each) for name, each in plain["schedulers"].items()}
            progress = TrainingProgress(**plain | {"schedulers": states})
        except FileNotFoundError:
            return TrainingProgress()
        except (OSError, ValueError, TypeError, LookupError, AttributeError) as error:
            get_logger().warning("schedule_unusable", error=repr(error))
            return TrainingProgress()
        self._steps = self._loaded_steps = progress.steps
        return replace(progress, declared=_read_declared(self._folder / DECLARED, progress))

    def save_progress(self, progress: TrainingProgress, *, is_last: bool = False) -> None:
        """Write the progress if there were steps, and that is due."""
        if progress.steps != self._steps and self._is_due(SCHEDULE, is_last=is_last):
            self._steps = progress.steps
            # After a rollback of the agent, a further key would make the file unreadable.
            plain = {key: value for key, value in asdict(progress).items() if key != "declared"}
            self._write(SCHEDULE, json.dumps(seal(json.dumps(plain))).encode(), "schedule_not_kept")
        if progress.declared and progress.steps != self._loaded_steps:
            self._save_declared(progress, is_last=is_last)

    def _save_declared(self, progress: TrainingProgress, *, is_last: bool) -> None:
        pause = len(progress.declared) // SAVE_BYTES_PER_SECOND
        # Even a large state is saved once on each trip.
        due_at = self._declared_at + (pause if self._declared_crc else min(pause, SAVE_SECONDS))
        if not is_last and time.monotonic() < due_at:
            return
        crc = zlib.crc32(progress.declared)
        if crc != self._declared_crc and self._is_due(DECLARED, is_last=is_last):
            self._declared_crc, self._declared_at = crc, time.monotonic()
            content = msgpack.packb([progress.run_id, progress.version, crc, progress.declared])
            self._write(DECLARED, content, "declared_state_not_kept")

    def close(self) -> None:
        """Wait until all files are written, for ``CLOSE_SECONDS`` each at most."""
        for writer in self._writers.values():
            writer.finish()

    def _is_due(self, name: str, *, is_last: bool) -> bool:
        """Allow a write of a file often after a start, as a trip may be short, and then rarely."""
        now = time.monotonic()
        due_at, pause = self._due.get(name, (0.0, POSITION_SECONDS_MIN))
        if is_due := is_last or (now >= due_at and name not in self._writing):
            self._due[name] = now + pause, min(2 * pause, POSITION_SECONDS_MAX)
        return is_due

    def _write(self, name: str, content: bytes | memoryview, failure_event: str) -> None:
        if (folder := self._folder) is None:
            return

        def write() -> None:
            try:
                write_whole(folder / name, (content,))
            except StoreError as error:
                get_logger().error(failure_event, error=str(error))

        if not self._has_threads:
            write()
            return
        if name not in self._writers:
            self._writers[name] = WriterThreads(lambda _done: self._writing.discard(name))
        self._writing.add(name)
        self._writers[name].run(DiskJob("file", write, nothing, time.monotonic()))


def _read_declared(path: Path, progress: TrainingProgress) -> bytes:
    """Return the saved snapshot if it is whole and from the same training, or else nothing."""
    try:
        run_id, version, crc, snapshot = msgpack.unpackb(path.read_bytes())
        if zlib.crc32(snapshot) != crc:
            raise ValueError("the checksum is wrong")
        saved = TrainingProgress(run_id=run_id, version=version)
        return snapshot if saved.applies_to(progress.run_id, progress.version) else b""
    except FileNotFoundError:
        return b""
    except (OSError, ValueError, TypeError, AttributeError) as error:
        get_logger().error("declared_state_unusable", reason=repr(error)[:500])
        return b""
