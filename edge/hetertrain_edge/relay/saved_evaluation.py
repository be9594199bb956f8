"""Relays the job's evaluation plan and its models, and keeps them with the undelivered results.

A gateway that restarts without the cloud can then still ask its vehicles, and loses no answer of
one that has left. A plan without models is kept too, because vehicles need the description in it.
Nothing waits for these files: if they are lost, the cell is asked again.
"""

from collections.abc import Mapping, Sequence
from itertools import chain
from pathlib import Path

import msgpack

from hetertrain_core.base.errors import HetertrainError, StoreError
from hetertrain_core.evaluation.evaluation import Result
from hetertrain_core.evaluation.messages import Blob, EvaluationPlan, PooledReport, ResultKey
from hetertrain_core.learning.metrics import statistics_of
from hetertrain_core.link.uplink.evaluation_client import Fetched
from hetertrain_core.link.uplink.uplink import Heard
from hetertrain_core.protocol.frames import pack, unpack_as
from hetertrain_core.storage.files import sync, write_whole
from hetertrain_edge.driver import GatewayDriver
from hetertrain_edge.relay.interface import Relay

FILE, BLOB_SUFFIX = "round", ".blob"
"""The file has a msgpack array of the plan and the reports. Further reports may follow it."""
PART_BYTES, RETRY_SECONDS = 1 << 20, 30.0


class CellEvaluation(Relay):
    """One gateway's evaluation. Only a cell that can work offline has a ``folder`` for it."""

    def __init__(self, driver: GatewayDriver, folder: Path | None = None) -> None:
        self._driver, self._client = driver, driver.uplink.evaluation
        self._folder, self._log = folder, driver.log
        self._plan: EvaluationPlan | None = None
        self._blobs: Mapping[str, Blob] = {}
        self._saved: tuple[EvaluationPlan | None, set[ResultKey]] | None = (None, set())
        """The plan and the results that the file has; None: it may end in a torn report."""
        self._is_writing, self._retry_at = False, 0.0
        self._intact: set[str] = set()
        """The blobs on the disk. After ``recover``, only the store's thread uses this."""

    def recover(self, now: float) -> None:
        """Offer the cell what was saved, as far as that is intact."""
        if (folder := self._folder) is None or not (folder / FILE).exists():
            return
        try:
            (entries := msgpack.Unpacker(max_buffer_size=0)).feed((folder / FILE).read_bytes())
            plan, *reports = next(entries, [])
            try:
                for report in chain(reports, entries):
                    for result in unpack_as(PooledReport, report).joined().results:
                        self._client.deliver(result)
            finally:  # A power cut can leave garbage where a report was being appended.
                if plan:
                    self._client.restore(
                        unpack_as(EvaluationPlan, plan),
                        lambda name: (folder / f"{name}{BLOB_SUFFIX}").read_bytes(),
                    )
        except (OSError, ValueError, TypeError, HetertrainError) as error:
            self._log.error("saved_evaluation_unusable", error=str(error))
        self._intact = set(self._client.blobs)
        self.handle_heard(Fetched(), now)
        self._driver.cell.evaluation.note(self._client.unsent.values())
        if self._plan is not None or self._client.unsent:
            self._saved = None

    def handle_heard(self, event: Heard, now: float) -> None:
        """Offer the cell the newest plan, once all its blobs are here."""
        plan, blobs = self._client.plan, self._client.blobs
        if isinstance(event, Fetched) and plan is not None and self._client.lacks is None:
            self._driver.cell.evaluation.offer(plan, blobs)
            self._plan, self._blobs = plan, dict(blobs)
            self._driver.cell.tick(now)

    def tick(self, now: float) -> None:
        """Append new results. The file is rewritten once half of its results are delivered."""
        if self._is_writing or now < self._retry_at:
            return
        unsent, saved = self._client.unsent, self._saved
        if saved is None or saved[0] != self._plan or len(saved[1]) > 2 * len(unsent):
            self._save(None, now)
        elif new := [key for key in unsent if key not in saved[1]]:
            self._save(new if saved[1] else None, now)  # Without results, there may be no file.
            saved[1].update(new)

    def close(self, now: float) -> None:
        """Rewrite the file whole, without appended reports."""
        if self._saved != (self._plan, set()) or self._client.unsent:
            self._save(None, now)

    def _save(self, new: Sequence[ResultKey] | None, now: float) -> None:
        """Append some results to the file, or rewrite it whole."""
        if (folder := self._folder) is None:
            return
        plan, blobs, unsent = self._plan, self._blobs, self._client.unsent
        results, self._is_writing = [unsent[key] for key in new or unsent], True
        self._saved = self._saved if new else (plan, set(unsent))

        def write() -> None:
            reports = list(map(_packed, results))
            try:
                if new:
                    with (folder / FILE).open("ab") as file:
                        file.writelines(map(msgpack.packb, reports))
                    sync(folder / FILE)
                else:
                    self._rewrite(folder, [pack(plan) if plan else b"", *reports], blobs)
            except (OSError, StoreError) as error:
                self._log.error("evaluation_not_saved", error=str(error))
                self._saved, self._retry_at = None, now + RETRY_SECONDS
            self._is_writing = False

        self._driver.stores.write_file(write, now)

    def _rewrite(self, folder: Path, frames: list[bytes], blobs: Mapping[str, Blob]) -> None:
        for name in blobs.keys() - self._intact:
            starts = range(0, blobs[name].size_bytes, PART_BYTES)
            parts = (blobs[name].read(at, PART_BYTES) for at in starts)
            write_whole(folder / f"{name}{BLOB_SUFFIX}", parts)
        self._intact = set(blobs)
        write_whole(folder / FILE, (msgpack.packb(frames),))
        for path in folder.glob(f"*{BLOB_SUFFIX}"):
            if path.stem not in blobs:
                path.unlink()


def _packed(result: Result) -> bytes:
    statistics = (statistics_of(result.metrics),)
    return pack(PooledReport(node=result.node, results=(result,), statistics=statistics))
