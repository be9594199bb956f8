"""The lifecycle of a job's versions, plain or private: recovery, rollback, restore, run ids,
changes of code, checkpoints and history.

A driver repeats its own journal on what ``load`` returns, lets ``verify`` see each version, and
passes the result to ``recover``. It writes what that returns into its journal or a checkpoint, and
then calls ``end_recovery``.
"""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from hetertrain_cloud.aggregator.code_change import CodeChange
from hetertrain_cloud.aggregator.run_id import later_run_id
from hetertrain_cloud.evaluation.files import EvaluatedModel, ModelFiles
from hetertrain_cloud.store import history
from hetertrain_cloud.store.ancestry import COPIES_NOTE, Ancestry, read_ancestry
from hetertrain_cloud.store.best_again import choose_again
from hetertrain_cloud.store.checkpoints import (
    BEST,
    EVALUATED,
    OLDER,
    ROLLBACK_FILE,
    CheckpointStore,
    Stored,
    checkpoint_path,
    kept_versions,
    read_fitting,
    read_model,
    write_model,
)
from hetertrain_cloud.store.erasure import new_alias
from hetertrain_cloud.store.new_version import NewVersion
from hetertrain_cloud.store.records.code_record import JobCode
from hetertrain_cloud.store.records.comparison_record import COMPARISON_NOTE
from hetertrain_cloud.store.records.mismatch_record import MISMATCH_NOTE, Mismatch
from hetertrain_cloud.store.suspects import ROLLBACKS_NOTE
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.learning.strategies import State
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.protocol.description import ModelDescription
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.storage.database import store_errors
from hetertrain_core.storage.inbox import forget_before


class JobVersions:
    """One job's folder; the driver's thread owns it. Methods that touch the disk at once raise
    ``StoreError`` if it is full or broken.
    """

    def __init__(
        self,
        directory: Path,
        description: ModelDescription,
        downlink: Downlink,
        *,
        run_id: str,
        keep_journal: bool,
        keep_every: int = 0,
        code: JobCode,
        wall_seconds: Callable[[], float],
        log: Logger,
        names: Mapping[str, str] | None = None,
    ) -> None:
        """The arguments are those of ``JobDriver``, ``keep_every`` is that of ``CheckpointStore``,
        and ``names`` that of ``ModelFiles``. The ``downlink``'s traffic counts continue.
        """
        self.directory, self._layout, self._downlink = directory, description.layout, downlink
        self._run_id, self._package = run_id, code.package
        self._wall_seconds, self._log = wall_seconds, log
        self.store, self.history = history.open_store(directory), history.JobHistory(directory)
        self.files = ModelFiles(directory, description, log, names or {})
        self.checkpoints = CheckpointStore(
            directory / "checkpoints", self._layout, keep_journal, keep_every
        )
        newest = next(iter(self.history.page(None, 1)), {})
        traffic = newest.get("traffic") or {}
        traffic.pop(history.LOSS_KEY, None)
        downlink.traffic.resume(traffic)
        self._earlier_seconds = float(newest.get("elapsed_seconds") or 0.0)
        self.began_at: float | None = None
        """When the first node came since this start; the history's clock runs from then."""
        self.noted_run_id, self.noted_version = history.noted_newest(directory)
        """The newest version before this start."""
        self.is_restored = (directory / history.RESTORED_FILE).exists()
        self._is_new = False
        self.ancestry = replace(read_ancestry(self.history), pending=None)
        """Tells which versions are discarded."""
        self.rollback: Checkpoint | None = None
        """During recovery: the older version that the job goes on from."""
        self._undoes_harm = False
        """It is the job that has ordered that rollback, not an operator."""
        self.change = CodeChange(code, self.history, self.checkpoints, self.files)
        self._best: Checkpoint | None = None
        """During recovery: the best model of the earlier code."""
        self._verified: Checkpoint | None = None
        """During recovery: the version to go back to, if the journal leads to a wrong model."""
        self._skips_journal = False
        is_untrained = not (newest or self.noted_version or self.is_restored)
        if self.change.is_due and is_untrained and kept_versions(self.checkpoints.directory) <= [0]:
            self._begin_again()

    def _begin_again(self) -> None:
        """Forget a version 0 that no node has trained on, for that of the new code."""
        with store_errors(f"write in {self.directory}"):
            checkpoint_path(self.checkpoints.directory, 0).unlink(missing_ok=True)
        self.store.write(lambda database: forget_before(database, history.ALL))
        self.change.note(self.store, 0)
        self.store.commit(0.0)
        self.change.is_due = self.change.has_new_model = False

    def new_start(self, initial: Checkpoint) -> Checkpoint | None:
        """Return the model to pass to ``recover``, where new code cannot repeat the journal; None:
        ``load`` and repeat it. Raises as ``CodeChange.source``.
        """
        source = self.change.source(initial) if self.change.is_due else None
        self._skips_journal = source is not None
        return source

    def load(self) -> Stored | None:
        """Return the newest checkpoint that is whole; None: the job begins now."""
        stored = self.checkpoints.load()
        self._is_new = stored is None
        return stored

    def verify(self, stored: Checkpoint, replayed: Iterable[Checkpoint]) -> Checkpoint:
        """Compare the versions that a journal makes of ``stored`` with the history.

        Return the last one. Unless that is the newest published model, ``recover`` goes back to the
        newest version that is known to be right.
        """
        query = "SELECT version, digest FROM versions WHERE version > ?"
        digests = dict(self.store.read(query, (stored.version,)))
        found, verified, first_wrong = stored, stored, 0
        del stored  # The replay needs its memory.
        for found in replayed:
            if (digest := digests.get(found.version)) == found.digest():
                verified, first_wrong = found, 0
            elif digest is not None:
                first_wrong = first_wrong or found.version
        if not first_wrong and not self.is_restored:  # A backup's history may be the newer part.
            first_wrong = min((each for each in digests if each > found.version), default=0)
        if first_wrong:
            self._verified = self._kept_after(verified.version, digests) or verified
            at = self._wall_seconds()
            mismatch = Mismatch(first_wrong, self._verified.version, at)
            MISMATCH_NOTE.write(self.store, mismatch)
            self._log.error("journal_mismatch", version=first_wrong, reason=mismatch.text)
        return found

    def _kept_after(self, version: int, digests: dict[int, str]) -> Checkpoint | None:
        """Return a later version than this one that a clean stop has kept, if it is whole."""
        folder = self.checkpoints.directory / OLDER
        for later in (each for each in reversed(kept_versions(folder)) if each > version):
            with suppress(StoreError):
                model = read_model(checkpoint_path(folder, later), self._layout)
                if model.digest() == digests.get(later):
                    return model
        return None

    def new_run_id(self, *before: str) -> str:
        """Name a run that begins now, after those ``before`` and the newest that was noted."""
        return later_run_id(self._run_id, self.noted_run_id, *before)

    def recover(
        self, found: Checkpoint, run_id: str, damaged: Sequence[object], *, keeps_best: bool = True
    ) -> tuple[Checkpoint, str]:
        """Return the version and the run to go on with, given those that the journal leads to and
        its ``damaged`` records. After a rollback, a restore, a loss or a change of code, the run is
        a new one: nodes may hold other versions of the same numbers. ``keeps_best``: with new code,
        the best model becomes a version too.
        """
        is_whole = self.is_restored or self._skips_journal or found.version >= self.noted_version
        if is_damaged := bool(self.store.damage or damaged or not is_whole):
            self._log.error(
                "journal_damaged",
                damage=self.store.damage,
                records=len(damaged),
                reasons=[str(each) for each in damaged[:3]],
                version=found.version,
                version_before=self.noted_version,
            )
        version = max(found.version, self.noted_version) + 1
        ordered = self._ordered_rollback() or self._own_rollback()
        older = ordered or self._verified
        self.ancestry = replace(self.ancestry, pending=ordered.version if ordered else None)
        self._replace_discarded_best()
        if self._verified is not None:
            version = max(version, self._newest_known() + 1)
        if self.change.is_due:
            self._best = self.change.best() if keeps_best else None
            version = max(version, self._newest_known() + 1) + (self._best is not None)
            older = older or found
        if older is None:
            return found, self.new_run_id(run_id) if is_damaged or self.is_restored else run_id
        self.rollback = older
        # A repair or a change of code may also go back a little, but rejects no training.
        copies = {version: ordered.version if ordered else version - 1 - bool(self._best)}
        if self._best is not None:
            copies[version - 1] = self._best.version
        self.ancestry = Ancestry({**self.ancestry.copies, **copies})
        return Checkpoint(version, older.vector, older.integers), self.new_run_id(run_id)

    def _replace_discarded_best(self) -> None:
        """Choose the best version among the surviving ones, if the marked one is discarded."""
        files, ancestry = self.files, self.ancestry
        if files.best is None or not ancestry.is_discarded(files.best):
            return
        best = choose_again(
            self.history, self.history.headline(), ancestry.surviving(files.versions)
        )
        if best is None or not files.mark_best(best):
            with store_errors(f"write in {self.directory}"):
                files.clear_best()

    def _ordered_rollback(self) -> Checkpoint | None:
        """Return the model of a rollback, unless the job's present code cannot train it."""
        path = self.directory / ROLLBACK_FILE
        if not path.exists() or self.change.has_new_model:
            return None
        try:
            return read_model(path, self._layout)
        except StoreError:
            if not (self.change.is_due or self.change.first_version):
                raise
        try:
            return read_fitting(path, self._layout)
        except StoreError as error:
            self._log.error("rollback_failed", error=str(error))
            return None

    def _own_rollback(self) -> Checkpoint | None:
        """Return the model of a rollback that follows a suspension, unless the code has changed."""
        ordered = ROLLBACKS_NOTE.read(self.store)
        if not ordered or not ordered[-1].is_pending or self.change.is_due:
            return None
        older = self.files.read(ordered[-1].to)
        self._undoes_harm = older is not None
        return older

    def _end_own_rollback(self, version: int) -> None:
        """Note what became of it, in the transaction that adds its ``version`` to the history."""
        ordered = ROLLBACKS_NOTE.read(self.store)
        if ordered and ordered[-1].is_pending:
            made = version if self._undoes_harm else None
            ordered[-1] = replace(ordered[-1], is_pending=False, version=made)
            ROLLBACKS_NOTE.write(self.store, ordered)

    def _newest_known(self) -> int:
        """Return the highest number that history, journal or a checkpoint has."""
        ((journalled,),) = self.store.read("SELECT coalesce(max(version), 0) FROM records")
        kept = kept_versions(self.checkpoints.directory)
        return max(int(journalled), self.history.newest() or 0, *kept)

    def end_recovery(self, model: Model) -> None:
        """Make the run of ``model`` durable, and then remove the marks that ordered it."""
        if self.change.is_due:
            self._note_change(model)
        self._end_own_rollback(model.version)
        self._note_ancestry()
        self.store.commit(0.0)
        with store_errors(f"write in {self.directory}"):
            if self.rollback is not None or self.is_restored:
                self.note_newest(model)
            (self.directory / ROLLBACK_FILE).unlink(missing_ok=True)
            self.change.replace_best()
            if self._skips_journal:
                self.checkpoints.begin_at(model.version)
            if self.change.is_due:
                self._log.warning("code_changed", version=model.version, package=self._package)
            elif (older := self.rollback) is not None:
                self._log.warning(
                    "rolled_back", version=model.version, rolled_back_to=older.version
                )
            if self.is_restored:
                self._log.warning("job_restored", version=model.version)
                if model.version:  # Else the next start, too, meets versions of the lost run.
                    (self.directory / history.RESTORED_FILE).unlink()
        self.rollback = self._best = self._verified = None
        self._log.info(
            "job_began" if self._is_new else "aggregator_recovered", version=model.version
        )

    def _note_ancestry(self) -> None:
        """Store the copies, and forget a comparison whose best version is discarded."""
        COPIES_NOTE.update(self.store, sorted(self.ancestry.copies.items()))
        compared = COMPARISON_NOTE.read(self.store)
        if compared is not None and self.ancestry.is_discarded(compared.best):
            COMPARISON_NOTE.write(self.store, None)

    def _note_change(self, newest: Model) -> None:
        """Make the best model the version before ``newest``, and note their code."""
        first, parameters = newest.version, newest.config.policy.parameters
        if (best := self._best) is not None:
            again = Checkpoint(first - 1, best.vector, best.integers)
            if not self.files.write(EvaluatedModel(again, parameters)):
                raise StoreError(f"cannot keep the best model in {self.directory}")
            new = NewVersion(replace(newest, checkpoint=again), ())
            self._add(new, parameters, 0.0, best.version)
            first = again.version
        self.change.note(self.store, first)

    def elapsed_seconds(self, now: float) -> float:
        """Return how long the job has run, over all starts."""
        return self._earlier_seconds + (0.0 if self.began_at is None else now - self.began_at)

    def add(self, new: NewVersion, parameters: str, now: float) -> None:
        """Add a version to the history, in the transaction that makes it durable. ``parameters``:
        the task's, as JSON, with which it was trained.
        """
        older = None if self.change.has_new_model else self.rollback
        self._add(new, parameters, now, None if older is None else older.version)

    def _add(self, new: NewVersion, parameters: str, now: float, copy_of: int | None) -> None:
        # An erasure leaves the journal alone, so the next version may have a forgotten vehicle.
        forgotten = self._downlink.turns.exclusions.forgotten
        if aliases := {c.node: new_alias() for c in new.contributions if c.node in forgotten}:
            items = (replace(c, node=aliases.get(c.node, c.node)) for c in new.contributions)
            new = replace(new, contributions=tuple(items))
        progress = self._downlink.turns.progress
        loss = {history.LOSS_KEY: progress.level} if progress.known else {}
        known = {
            "package": self._package,
            "parameters": json.loads(parameters),
            "run_id": new.model.config.run_id,
            "at": round(self._wall_seconds(), 3),
            "elapsed_seconds": round(self.elapsed_seconds(now), 3),
            "traffic": asdict(self._downlink.traffic) | loss,
            "rolled_back_to": copy_of,
        }
        self.store.write(lambda database: history.add_version(database, new, known))

    def note_newest(self, model: Model) -> None:
        """Note beside the database that a version is durable in it."""
        with store_errors(f"write in {self.directory}"):
            history.note_newest(self.directory, model.config.run_id, model.version)

    def save(
        self, model: Model, snapshot: dict[str, Any], parameters: str, state: State | None = None
    ) -> None:
        """Write a checkpoint, with the driver's ``snapshot`` and the server optimiser's state."""
        self.checkpoints.save(model.checkpoint, snapshot, self.files.metadata(parameters), state)

    def try_save(self, version: int, save: Callable[[], None]) -> bool:
        """Call ``save``; False: it failed, and the journal goes on from the checkpoint before."""
        try:
            save()
        except StoreError as error:
            self._log.error("checkpoint_failed", version=version, error=str(error))
            return False
        return True

    def keep_newest(self, newest: Checkpoint, parameters: str) -> None:
        """Keep the last version, unless it would pass for an evaluated average that is lost."""
        folders = (self.directory / name for name in (EVALUATED, BEST))
        has_average = any(newest.version in kept_versions(each) for each in folders)
        if has_average or not self.history.measured(newest.version):
            self.checkpoints.keep(newest, self.files.metadata(parameters))

    def write_final(self, path: Path, newest: Checkpoint, parameters: str) -> None:
        """After the store is closed: write the best model, or the newest if there is no best."""
        best = self.files.best
        model = (None if best is None else self.files.read(best)) or newest
        parameters = self.history.parameters(model.version) or parameters
        write_model(path, self._layout, model, self.files.metadata(parameters))
