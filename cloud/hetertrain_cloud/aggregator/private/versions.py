"""A private job's versions on the disk: checkpoints, history, runs and rollbacks."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from hetertrain.core.aggregation.update import Checkpoint, Contribution, Model
from hetertrain.core.aggregator import NewVersion
from hetertrain.core.layout import ParameterLayout
from hetertrain.core.policy import JobConfig, SyncPolicy, WeightPolicy
from hetertrain.core.private import PRIVATE
from hetertrain.errors import SettingsError, StoreError
from hetertrain.logging import Logger
from hetertrain.privacy.plan import Terms
from hetertrain.storage.database import store_errors
from hetertrain.storage.store import Store
from hetertrain_cloud.aggregator.private.journal import OpenedSum, repeat
from hetertrain_cloud.aggregator.run_id import later_run_id
from hetertrain_cloud.evaluation.files import ModelFiles
from hetertrain_cloud.options import JobOptions
from hetertrain_cloud.store.checkpoints import ROLLBACK_FILE, CheckpointStore, read_model
from hetertrain_cloud.store.history import RESTORED_FILE, add_version, note_newest, noted_newest
from hetertrain_cloud.store.privacy_record import VersionPrivacy, note_privacy

RUN_NOTE = "run"


@dataclass(slots=True)
class Versions:
    """The newest version of one job, and how it got there; the driver's thread owns it."""

    directory: Path
    layout: ParameterLayout
    options: JobOptions
    store: Store
    files: ModelFiles
    _log: Logger
    checkpoint: Checkpoint
    run_id: str
    """Until ``recover``: the name of a run that begins now."""
    rolled_back_to: int | None = None
    """The newest version is this one's model again, and is not in the history yet."""

    @property
    def checkpoints(self) -> CheckpointStore:
        """Each version is written there."""
        keep_first = self.options.keep_journal
        return CheckpointStore(self.directory / "checkpoints", self.layout, keep_first=keep_first)

    @property
    def parameters(self) -> str:
        """The task's, as JSON."""
        return self.options.parameters_json()

    def model(self) -> Model:
        """Return the newest version as nodes get it: whole and exact."""
        policy = SyncPolicy(
            name=PRIVATE,
            sync_seconds=None,
            pull_lag=None,
            is_dense=True,
            parameters=self.parameters,
        )
        if self.options.pace_seconds is not None:  # See ``turn_seconds``.
            policy = replace(policy, budget_seconds=self.options.pace_seconds)
        config = JobConfig(
            layout=self.layout.digest,
            run_id=self.run_id,
            policy=policy,
            weights=WeightPolicy(),
            statistics={},
        )
        return Model(self.checkpoint, config)

    def recover(self, sums: Sequence[OpenedSum], terms: Terms | None, *, is_damaged: bool) -> None:
        """Go on from the newest checkpoint and the sums after it, or from an ordered rollback.

        Raises:
            SettingsError: the job in the folder has other privacy options, or none.
            StoreError: the disk is full or broken.
        """
        stored, (noted_run, noted_version) = self.checkpoints.load(), noted_newest(self.directory)
        earlier_run = max(self.store.noted(RUN_NOTE) or "", noted_run)
        if stored is not None:
            if stored.snapshot.get("privacy") != self._privacy():
                raise SettingsError(
                    f"the job in {self.directory} has other privacy options, which cannot change: "
                    "create another job"
                )
            self.checkpoint = stored.checkpoint
            earlier_run = max(earlier_run, stored.snapshot["run_id"])
            for checkpoint in repeat(self.checkpoint, sums, terms, self.layout) if terms else ():
                self.checkpoint = checkpoint
        is_whole = (
            stored is not None and not is_damaged and self.checkpoint.version >= noted_version
        )
        if (self.directory / ROLLBACK_FILE).exists():
            older = read_model(self.directory / ROLLBACK_FILE, self.layout)
            version = max(self.checkpoint.version, noted_version) + 1
            self.checkpoint = Checkpoint(version, older.vector, older.integers)
            self.rolled_back_to, is_whole = older.version, False
            self._log.warning("rolled_back", version=version, rolled_back_to=older.version)
        # Otherwise versions of these numbers may have been others, which nodes hold.
        goes_on = is_whole and not (self.directory / RESTORED_FILE).exists()
        self.run_id = earlier_run if goes_on else later_run_id(self.run_id, earlier_run)
        if not goes_on:
            self.store.note(RUN_NOTE, self.run_id)
        if stored is None or stored.checkpoint is not self.checkpoint:
            self._save(self.checkpoint, self.run_id)
        what = "job_began" if stored is None else "aggregator_recovered"
        self._log.info(what, version=self.checkpoint.version)

    def end_recovery(self) -> None:
        """Remove the marks of a rollback and a restore, whose new run is durable by now."""
        with store_errors(f"write in {self.directory}"):
            note_newest(self.directory, self.run_id, self.checkpoint.version)
            for name in (ROLLBACK_FILE, RESTORED_FILE):
                (self.directory / name).unlink(missing_ok=True)

    def add(
        self, items: Sequence[Contribution], known: dict[str, Any], privacy: VersionPrivacy | None
    ) -> NewVersion:
        """Add the newest version to the history; ``known``: the other columns of its row."""
        new = NewVersion(self.model(), tuple(items), (1.0,) * len(items))
        row = known | {"run_id": self.run_id, "rolled_back_to": self.rolled_back_to}
        self.rolled_back_to = None
        self.store.write(lambda database: add_version(database, new, row))
        if privacy is not None:
            note_privacy(self.store, self.checkpoint.version, privacy)
        return new

    def keep(self, then: Callable[[float], None], now: float) -> None:
        """Write the checkpoint of the newest version, which is durable in the journal."""
        checkpoint, run_id = self.checkpoint, self.run_id

        def save() -> None:
            try:
                with store_errors(f"write in {self.directory}"):
                    note_newest(self.directory, run_id, checkpoint.version)
                self._save(checkpoint, run_id)
            except StoreError as error:  # The journal goes on from the checkpoint before.
                self._log.error("checkpoint_failed", version=checkpoint.version, error=str(error))

        self.store.write_file(save, now, then)

    def _save(self, checkpoint: Checkpoint, run_id: str) -> None:
        snapshot = {"privacy": self._privacy(), "run_id": run_id}
        self.checkpoints.save(checkpoint, snapshot, self.files.metadata(self.parameters))

    def _privacy(self) -> dict[str, Any]:
        assert self.options.privacy is not None, "the job is private"
        return self.options.privacy.model_dump(mode="json", exclude_defaults=True)
