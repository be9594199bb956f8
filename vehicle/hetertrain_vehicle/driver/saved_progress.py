"""What a vehicle has learnt and has in no update yet, on its disk: after a stop or a crash it goes
on from there.

Where the link is closed for a day, one update waits in the outbox and all that is learnt meanwhile
gathers in memory. So where no update is made for long, that is written now and then, and once more
at a stop. It is one vector, however long that lasts.

With slow steps, updates are many seconds apart. In between, a compressed *draft* is written about
once a second, so that a power cut takes no more than it would with an update each second. Of
a large model, drafts are rarer, and only the save at a stop is exact: that spares the flash.

Nothing of it may be sent twice. The file says which number the next update will get. The outbox
stores an update and counts its number in one transaction, and with that the file is void, whenever
the power goes.
"""

from functools import partial
from math import inf

import numpy as np

from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.codec import Tensor
from hetertrain_core.codec.planes import MODEL_VALUES_MIN
from hetertrain_core.learning.layout import LAYOUT_OF_RUN
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.protocol.frames import Message, Payload, message
from hetertrain_core.protocol.messages import Count, Digest, Integer, Name
from hetertrain_core.protocol.model import plain_integers
from hetertrain_core.storage.outbox import Outbox
from hetertrain_core.storage.vector_file import SAVE_BYTES_PER_SECOND, SAVE_SECONDS, VectorFile
from hetertrain_vehicle.worker.unsent_work import UnsentProgress
from hetertrain_vehicle.worker.worker import DRAFT_VALUES_PER_SECOND, ProgressDraft, Worker

FILE = "progress.frame"


@message(54)
class SavedVector(Message):
    """What a node has learnt and has in no update; the payload is that, exact or as a draft."""

    job: Name
    next_seq: Count
    """Of the update that will have it."""
    layout: Digest
    examples: Count
    steps: Count
    integers: tuple[Integer, ...]
    version: Integer = -1
    """What it was learnt on; -1: not known."""
    run_id: Digest = ""
    """The run of that version; empty: not known."""
    payload: Payload = b""


class SavedProgress:
    """A file beside the outbox of one node; one thread owns both."""

    def __init__(self, outbox: Outbox, job: str, log: Logger, *, recipe: Recipe = RECIPE) -> None:
        self.file = VectorFile(outbox.store.path.with_name(FILE), SavedVector, log)
        self._outbox = outbox
        self._job, self._layout = job, ""
        self._log, self._rules = log, recipe.compression
        self._save_at = SAVE_SECONDS
        self._saved: tuple[int, int, bool] | None = None
        """What the worker had done when it was written; None: this life has written nothing."""
        self._is_writing = self._is_exact = False
        self._pause_seconds = SAVE_SECONDS
        self._draft_at = 0.0
        """When the next draft is due; never while the file is exact, since a draft has less."""
        self.is_on_disk = False
        """Only a durable update makes what is saved void: it must not be offered before."""

    def load(self, layout: str, run_id: str = "") -> UnsentProgress | None:
        """Return what an earlier life had not sent; None where there is nothing, or nothing that
        can be used for this job, its model's layout and, if that is given, its run.
        """
        self._layout = layout
        found = self.file.load()
        if found is None:
            return None
        head, delta = found
        self.is_on_disk = True
        if head.next_seq != self._outbox.found_seq:
            self.discard()  # An update has it.
            return None
        if head.job != self._job or head.layout not in (layout, LAYOUT_OF_RUN):
            self._log.error("progress_unusable", job=head.job, layout=head.layout)
            return None
        if run_id and head.run_id not in ("", run_id):
            # It would bring back what a rollback has discarded.
            self._log.info("progress_dropped", reason="its run has ended")
            self.discard()
            return None
        self._draft_at = inf
        self._log.info("progress_restored", steps=head.steps)
        integers = np.asarray(head.integers, np.int64)
        return UnsentProgress(delta, integers, head.steps, head.examples, head.version)

    def update_stored(self, now: float) -> None:
        """An update has what was learnt."""
        self._save_at = max(self._save_at, now + self._pause_seconds)
        self._saved, self._draft_at = None, 0.0
        if self.is_on_disk:
            self.is_on_disk = False
            self._outbox.store.write_file(self._remove, now)

    def tick(self, worker: Worker, now: float, room_bytes: float) -> None:
        """Write what is due: a draft, or the progress that has waited for long."""
        self._pause_seconds = max(SAVE_SECONDS, worker.local.size / DRAFT_VALUES_PER_SECOND)
        # Behind a slow disk, each waiting draft would hold a copy of the model.
        is_due = now >= self._draft_at and not self._is_writing
        if is_due and (draft := worker.draft(now)) is not None:
            self.save(worker, now, room_bytes, draft)
        elif now >= self._save_at:
            self._save_at = now + SAVE_SECONDS  # To look costs as much as to write.
            is_large = worker.local.size >= MODEL_VALUES_MIN
            draft = (
                ProgressDraft(self._pause_seconds, self._rules.tolerance_min) if is_large else None
            )
            self.save(worker, now, room_bytes, draft)

    def save(
        self, worker: Worker, now: float, room_bytes: float, draft: ProgressDraft | None = None
    ) -> None:
        """Write what has changed, if it takes no more than ``room_bytes`` beside what it replaces.
        Where the disk does not take it, what is there stays. Without a ``draft``, it is exact.
        """
        done = (worker.num_steps, worker.next_seq, worker.in_flight is not None)
        is_saved = done == self._saved and (self._is_exact or draft is not None)
        progress = None if is_saved else worker.unsent()
        if progress is None:
            return
        self._saved, self._is_exact, self.is_on_disk = done, draft is None, True
        self._draft_at = now + draft.seconds if draft else inf
        self._save_at = now + self._pause_seconds
        head = SavedVector(
            job=self._job,
            next_seq=self._outbox.next_seq,
            layout=self._layout,
            examples=progress.examples,
            steps=progress.steps,
            version=progress.version,
            run_id=worker.run_id,
            integers=plain_integers(progress.integers),
        )
        # A small model's draft holds seconds of work, so it needs no scale for each tensor.
        tensors = (worker.tensors or ()) if worker.local.size >= MODEL_VALUES_MIN else None
        store, self._is_writing = self._outbox.store, True
        if worker.in_flight is None:
            # An update that was refused may be part of this progress again: it goes first.
            self._outbox.settle()
        write = partial(self._write, head, progress, room_bytes, draft, tensors)
        store.then(partial(store.write_file, write), now)

    def _write(
        self,
        head: SavedVector,
        progress: UnsentProgress,
        room_bytes: float,
        draft: ProgressDraft | None,
        tensors: tuple[Tensor, ...] | None,
    ) -> None:
        enough = self._rules.enough_bytes * progress.delta.size + 2 * self._rules.enough_bytes_min
        budget = round(min(SAVE_BYTES_PER_SECOND * draft.seconds, enough)) if draft else None
        num_bytes, path = min(budget or inf, progress.delta.nbytes), self.file.path
        try:
            left_bytes = room_bytes + (path.stat().st_size if path.exists() else 0)
            if num_bytes > left_bytes:
                raise StoreError(f"{num_bytes} bytes are over the {left_bytes:.0f} that are left")
            self.file.save(head, progress.delta, budget, draft.tolerance if draft else 0.0, tensors)
        except StoreError as error:
            self._log.error("progress_not_kept", steps=progress.steps, error=str(error))
            self._saved = None
        self._is_writing = False

    def discard(self) -> None:
        """Delete what an earlier life had not sent, so that ``load`` returns nothing."""
        self.is_on_disk = False
        self._remove()

    def not_saved(self) -> None:
        """The disk did not take what was written last."""
        self._saved, self._is_writing = None, False

    def _remove(self) -> None:
        self.file.remove()
