"""A cell's evaluation on its gateway's disk: the plan, its models, and the undelivered results.

A gateway that restarts without the cloud can then still ask its vehicles, and loses no answer of
one that has left. Nothing waits for these files: if they are lost, the cell is asked again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import msgpack

from hetertrain.core.frames import pack, unpack_as
from hetertrain.core.results.evaluation import Result
from hetertrain.core.results.metrics import statistics_of
from hetertrain.errors import HetertrainError, StoreError
from hetertrain.logging import Logger
from hetertrain.storage.files import write_whole
from hetertrain.storage.store import Store
from hetertrain.wire.evaluation import Blob, EvaluationPlan, PooledReport
from hetertrain.wire.node.evaluation_client import EvaluationClient

FILE, BLOB_SUFFIX = "round", ".blob"
PART_BYTES = 1 << 20


class SavedEvaluation:
    """Saves and restores one gateway's evaluation; the thread that owns the driver owns it."""

    def __init__(self, folder: Path, client: EvaluationClient, log: Logger) -> None:
        self._folder, self._client, self._log = folder, client, log
        self._plan: EvaluationPlan | None = None
        self._blobs: Mapping[str, Blob] = {}
        self._saved = self._gist()
        self._is_writing = False
        self._intact: set[str] = set()
        """The blobs on the disk. After ``load``, only the writer's thread uses this."""

    def _gist(self) -> object:
        unsent = self._client.unsent
        return self._plan, len(unsent), next(reversed(unsent), None)

    def load(self) -> None:
        """Give the client what was saved, as far as that is intact."""
        if not (path := self._folder / FILE).exists():
            return
        try:
            plan, *reports = msgpack.unpackb(path.read_bytes())
            for report in reports:
                for result in unpack_as(PooledReport, report).joined().results:
                    self._client.deliver(result)
            if plan:
                self._client.restore(
                    unpack_as(EvaluationPlan, plan), lambda name: self._path(name).read_bytes()
                )
        except (OSError, ValueError, TypeError, HetertrainError) as error:
            self._log.error("saved_evaluation_unusable", error=str(error))
        self._intact = set(self._client.blobs)

    def offered(self, plan: EvaluationPlan, blobs: Mapping[str, Blob]) -> None:
        """Note the plan that the cell is now served, with all its blobs."""
        self._plan, self._blobs = (plan, dict(blobs)) if plan.candidates else (None, {})

    def save(self, store: Store, now: float, *, is_last: bool = False) -> None:
        """Write what has changed. Unless this ``is_last``, a write that is under way ends first."""
        if self._saved == self._gist() or (self._is_writing and not is_last):
            return
        self._saved, self._is_writing = self._gist(), True
        plan, blobs, results = self._plan, self._blobs, tuple(self._client.unsent.values())

        def end(now: float) -> None:
            self._is_writing = False
            self.save(store, now)

        store.write_file(lambda: self._write(plan, blobs, results), now, end)

    def interrupt(self) -> None:
        """Note that the store has failed, and so may never end a write."""
        self._saved, self._is_writing = None, False

    def _path(self, name: str) -> Path:
        return self._folder / f"{name}{BLOB_SUFFIX}"

    def _write(
        self, plan: EvaluationPlan | None, blobs: Mapping[str, Blob], results: Sequence[Result]
    ) -> None:
        reports = (
            PooledReport(node=each.node, results=(each,), statistics=(statistics_of(each.metrics),))
            for each in results
        )
        try:
            for name in blobs.keys() - self._intact:
                starts = range(0, blobs[name].size_bytes, PART_BYTES)
                write_whole(self._path(name), (blobs[name].read(at, PART_BYTES) for at in starts))
            self._intact = set(blobs)
            frames = [b"" if plan is None else pack(plan), *map(pack, reports)]
            write_whole(self._folder / FILE, (msgpack.packb(frames),))
            for path in self._folder.glob(f"*{BLOB_SUFFIX}"):
                if path.stem not in blobs:
                    path.unlink()
        except (OSError, StoreError) as error:
            self._log.error("evaluation_not_saved", error=str(error))
