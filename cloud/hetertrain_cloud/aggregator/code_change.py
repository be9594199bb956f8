"""Carries a job's models over to its corrected code, when an aggregator starts with that.

The job goes on as after a rollback, in a new run, so that no update of the old code is merged. The
best model and the newest each become a new version, which is recorded with the new code, and can be
released with it at once. Nothing counts until the history notes the change: after a crash, it is
made again.
"""

from contextlib import suppress

from hetertrain_cloud.evaluation.files import ModelFiles
from hetertrain_cloud.store.checkpoints import (
    BEST,
    CheckpointStore,
    checkpoint_path,
    kept_versions,
    read_fitting,
    read_model,
)
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.records.code_record import CODES_NOTE, CodeRecord, JobCode
from hetertrain_cloud.store.records.comparison_record import COMPARISON_NOTE
from hetertrain_cloud.store.records.evaluation_record import ROUNDS_NOTE
from hetertrain_cloud.store.records.headline_record import HEADLINE_NOTE
from hetertrain_core.base.errors import SettingsError, StoreError
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.storage.store import Store


class CodeChange:
    """The difference between an aggregator's code and that of its job's newest version."""

    def __init__(
        self, code: JobCode, history: JobHistory, checkpoints: CheckpointStore, files: ModelFiles
    ) -> None:
        self._code, self._checkpoints, self._files = code, checkpoints, files
        self._records = CODES_NOTE.read(history)
        package = next(iter(history.page(None, 1)), {}).get("package") or code.package
        before = self._records[-1].code if self._records else JobCode(package=package)
        self.is_due = code != before
        self.has_new_model = code.generation > before.generation

    @property
    def first_version(self) -> int:
        """Of the code that was noted last."""
        return self._records[-1].first_version if self._records else 0

    def is_other_code(self, version: int) -> bool:
        """Tell whether a version from before this start has other code than the aggregator."""
        return self.is_due or version < self.first_version

    def source(self, initial: Checkpoint) -> Checkpoint | None:
        """Return the model to go on from where the journal is of no use: ``initial``, or the newest
        checkpoint with its tensors in other places. None: recover as ever.

        Raises:
            SettingsError: the job's tensors do not fit the new code.
        """
        directory, layout = self._checkpoints.directory, self._checkpoints.layout
        paths = [checkpoint_path(directory, each) for each in kept_versions(directory)[::-1]]
        if self.has_new_model or not paths:
            return initial if self.has_new_model else None
        for path in paths:
            with suppress(StoreError):
                read_model(path, layout)
                return None
        try:
            return read_fitting(paths[0], layout)
        except StoreError as error:
            raise SettingsError(
                f"the job's model does not fit its new code: {error}. Change the code again, or "
                "raise the option generation (--new-model) to continue from a new model"
            ) from error

    def best(self) -> Checkpoint | None:
        """Return the best model so far, for the new code; None: no trained one fits."""
        noted = JobHistory(self._files.directory).noted_headline()
        if noted is not None and noted.direction is None:
            return None  # A mark on the disk is left from a guess.
        if (version := self._files.best) and not self.has_new_model:
            with suppress(StoreError):
                path = checkpoint_path(self._files.directory / BEST, version)
                return read_fitting(path, self._checkpoints.layout)
        return None

    def note(self, store: Store, first_version: int) -> None:
        """Note the change, and forget the evaluation under way: other code has other metrics."""
        self._records.append(CodeRecord(first_version, self._code))
        CODES_NOTE.write(store, self._records)
        for note in (HEADLINE_NOTE, ROUNDS_NOTE, COMPARISON_NOTE):
            note.write(store, None)

    def replace_best(self) -> None:
        """Let no version of earlier code be the best; for every start, as a crash may interrupt.

        Raises:
            OSError: the disk is broken.
        """
        files, first = self._files, self.first_version
        is_outdated = files.best is not None and files.best < first
        if is_outdated and not (files.has(first) and files.mark_best(first)):
            files.clear_best()
