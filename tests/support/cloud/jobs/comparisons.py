"""Gives a job of a control plane the results of rounds, as its aggregator would."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import asdict
from types import SimpleNamespace
from typing import Any

import numpy as np

from hetertrain._task import build_model, layout_of, load_task, read_tensors
from hetertrain.metrics import Metric
from hetertrain_cloud.control.db.tables import Release
from hetertrain_cloud.evaluation.comparison import Comparisons, ModelResults
from hetertrain_cloud.store.checkpoints import BEST, EVALUATED, checkpoint_path, write_model
from hetertrain_cloud.store.history import JobHistory, add_metrics
from hetertrain_cloud.store.records.headline_record import HEADLINE_NOTE
from hetertrain_core.evaluation.evaluation import Headline, Result, summarise
from hetertrain_core.evaluation.messages import checked
from hetertrain_core.learning.metrics import check_metrics
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.storage.store import FILE
from tests.support.builders import note_results, note_text, note_version
from tests.support.cloud.control import TASK, Bench

MAE = Headline("mae", "min")


class Rounds:
    """Writes complete rounds, in which the cars ``car-0``, ``car-1`` and so on have answered."""

    def __init__(self, bench: Bench, job: str = "fleet", headline: Headline = MAE) -> None:
        self.headline = headline
        self.bench, self.job, self.directory = bench, job, bench.directory / "jobs" / job
        self.history, self._request = JobHistory(self.directory), 0
        task = load_task(TASK)
        model = build_model(task, None)
        self._layout = layout_of(task, model)
        self._vector, self._integers = self._layout.flatten(read_tensors(model))
        note_version(self.directory, 0)
        self.note(HEADLINE_NOTE.name, json.dumps(asdict(headline)))

    def note(self, name: str, text: str, **_options: bool) -> None:
        note_text(self.directory, name, text)

    def noted(self, name: str) -> str | None:
        return self.history.notes([name]).get(name)

    def play(self, best: int, errors: Mapping[int, Sequence[float]]) -> None:
        """Store a round with each version's error on each car."""
        models = [self.answer(version, each) for version, each in errors.items()]
        for old in (self.directory / BEST).glob("*"):
            old.unlink()
        write_model(checkpoint_path(self.directory / BEST, best), self._layout, self._of(best), {})
        now, store = (
            self.bench.clock.now().timestamp(),
            SimpleNamespace(note=self.note, noted=self.noted),
        )
        comparisons = Comparisons(store, self.history, "nodes", 0, lambda: now)  # type: ignore[arg-type]
        comparisons.note(self.headline, best, models, now, max(errors))

    def answer(self, version: int, errors: Sequence[float]) -> ModelResults:
        """Store one version's results, as those of a new request."""
        model, self._request = self._of(version), self._request + 1
        if self.history.row(version) is None:
            at = self.bench.clock.now().timestamp()
            note_version(self.directory, version, at=at, traffic={"uplink_bytes": 0})
            path = checkpoint_path(self.directory / EVALUATED, version)
            write_model(path, self._layout, model, {})
        known: dict[str, Any] = {"examples": 10, "is_held_out": True, "request": self._request}
        results = [
            Result(node=f"car-{index}", metrics=self._metrics(error), version=version, **known)
            for index, error in enumerate(errors)
        ]
        if any(isinstance(each, Metric) for each in errors):
            results = [checked(each) for each in results]
        note_results(self.directory, version, model.digest(), *results)
        summary = summarise(results)
        with closing(sqlite3.connect(self.directory / FILE)) as database, database:
            add_metrics(database, version, summary.metrics)
        by_node = {each.node: each for each in results}
        return ModelResults(version, model.digest(), by_node, summary, self._request)

    def _metrics(self, error: float | Metric) -> Any:
        named = {self.headline.name: error}
        return check_metrics(named) if isinstance(error, Metric) else named

    def _of(self, version: int) -> Checkpoint:
        return Checkpoint(version, np.full_like(self._vector, version), self._integers)

    def release(self, state: str = "complete", **wanted: Any) -> str:
        """Create a release, put it into a state as if it had been signed, and return its name."""
        made = self.bench.client().post("/api/v1/releases", json={"job": self.job} | wanted)
        assert made.status_code == 201, made.text
        name: str = made.json()["name"]
        self.set_state(name, state)
        return name

    def set_state(self, name: str, state: str) -> None:
        with self.bench.plane.database.begin() as transaction:
            release = transaction.get_one(Release, name)
            release.state, release.reason = state, "a test says so"
            release.frame = None if state in ("unsigned", "failed") else b"signed"
