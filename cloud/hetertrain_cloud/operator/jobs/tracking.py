"""Follows a job for the trackers that people have: its metrics become a run of MLflow or curves of
TensorBoard, and versions that are kept for good become versions of a registered model.

It runs anywhere that the control plane can be reached from, and no aggregator knows of it.

A version's figures may change while it is open for evaluation. Each poll therefore reads from the
first open row, and a tracker logs the values that differ from those it has.

Neither tracker can change a run's parameters. They are therefore those that the job began with, and
later values are recorded beside them.
"""

import argparse
import json
import os
import re
import sys
import tempfile
import time
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import as_sent, time_as_sent
from hetertrain_cloud.operator.transport import Client
from hetertrain_cloud.text.job_text import coverage_text
from hetertrain_cloud.text.parameter_text import (
    Value,
    Values,
    option_values,
    parameter_values,
    value_text,
)
from hetertrain_core.base.errors import ControlError, SettingsError, TransportError, install_advice
from hetertrain_core.base.text import printable

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.evaluations import HeadlineShown
    from hetertrain_cloud.schemas.jobs import JobShown, Measurement
    from hetertrain_cloud.schemas.versions import VersionWithContributions

LOOK_SECONDS = 5.0
METRICS_MAX = 5000
BATCH = 100
KEY_CHARACTERS_MAX = 200
"""MLflow allows 250, which must also hold a tag's prefix."""
VALUE_CHARACTERS_MAX = 500
"""Older MLflow servers take no longer parameter."""
_NAME_TAG, _CHANGED_TAG, _JOB_TAG = "hetertrain.metric.", "hetertrain.changed.", "hetertrain.job"
_TEMPORARY = ("control_unreachable", "store_unavailable", "too_often", "http_429", "http_5")
"""Prefixes of the control plane's problems that are worth a retry."""


class Tracker(Protocol):
    """Where a job is followed to."""

    version: int
    """All rows up to this version are final and logged; -1: none."""
    configured_for: object
    """The state of the job for which ``follow`` has last called ``configure``."""

    def configure(self, first: Values, current: Values) -> None:
        """Record the parameters and options that the job began with, and those that it has now."""

    def log(self, rows: Sequence[Measurement]) -> int:
        """Take all rows above ``version``, oldest first; return how many were new or changed."""

    def describe(self, headline: HeadlineShown) -> None:
        """Record the name and direction of the job's headline metric."""

    def has(self, version: int) -> bool:
        """Tell whether a version is registered."""

    def register(self, version: VersionWithContributions, model: Path) -> None:
        """Take a version that is kept for good, with what it is made of."""


@contextmanager
def _mlflow_errors() -> Iterator[None]:
    """Raise MLflow's errors as ``TransportError`` if a retry may help, else ``SettingsError``."""
    os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
    from mlflow.exceptions import MlflowException

    try:
        yield
    except MlflowException as error:
        temporary = ("INTERNAL_ERROR", "TEMPORARILY_UNAVAILABLE", "REQUEST_LIMIT_EXCEEDED")
        kind = TransportError if error.error_code in temporary else SettingsError
        raise kind(f"MLflow: {error}") from error
    except OSError as error:  # Uploads of artifacts raise the HTTP library's own errors.
        raise TransportError(f"MLflow: {error}") from error


class MlflowTracker:
    """An MLflow run and a registered model, both with the job's name."""

    @_mlflow_errors()
    def __init__(
        self, job: str, created_at: str, address: str, experiment: str | None = None
    ) -> None:
        """Continue this job's run in an experiment, if it has one; by default, in its own.

        Raises:
            SettingsError: the experiment was deleted.
        """
        import mlflow
        from mlflow.exceptions import MlflowException

        self._client = mlflow.MlflowClient(address)
        self._job = job
        self.configured_for: object = None
        name = job if experiment is None else experiment
        place = self._experiment_id(name)
        found = self._client.search_runs([place], f"tags.`hetertrain.created_at` = '{created_at}'")
        # Runs stored by 0.7.0 and earlier lack the tag, and their experiment has the job's name.
        runs = [each for each in found if each.data.tags.get(_JOB_TAG, name) == job]
        tags = {"hetertrain.created_at": created_at, _JOB_TAG: job}
        run = runs[0] if runs else self._client.create_run(place, tags=tags, run_name=job)
        self._run: str = run.info.run_id
        self._tags: dict[str, str] = dict(run.data.tags)
        self.version = int(self._tags.get("hetertrain.version", -1))
        history = (
            point
            for key in run.data.metrics
            for point in self._client.get_metric_history(self._run, key)
            if point.step > self.version
        )
        self._points = {(p.key, p.step): p for p in sorted(history, key=lambda p: p.timestamp)}
        """The newest point of each metric and version above ``version``."""
        with suppress(MlflowException):  # There is one already.
            self._client.create_registered_model(job)

    def _experiment_id(self, name: str) -> str:
        from mlflow.exceptions import MlflowException

        if (found := self._client.get_experiment_by_name(name)) is None:
            try:
                return str(self._client.create_experiment(name))
            except MlflowException:  # Another job's tracker may just have created it.
                if (found := self._client.get_experiment_by_name(name)) is None:
                    raise
        if found.lifecycle_stage == "deleted":
            raise SettingsError(
                f"the MLflow experiment {name} is deleted, and its name stays reserved: run "
                f"'mlflow experiments restore --experiment-id {found.experiment_id}', or remove it "
                "permanently with 'mlflow gc'"
            )
        return str(found.experiment_id)

    @_mlflow_errors()
    def configure(self, first: Values, current: Values) -> None:
        """See ``Tracker``; a tag has the current value of each parameter that has changed."""
        from mlflow.entities import Param

        logged = self._client.get_run(self._run).data.params
        began, now = _mlflow_params(first), _mlflow_params(current)
        if new := [Param(key, text) for key, text in began.items() if key not in logged]:
            self._client.log_batch(self._run, params=new)
        for key, text in now.items():
            if text != logged.get(key, began[key]) or _CHANGED_TAG + key in self._tags:
                self._tag(_CHANGED_TAG + key, text)

    @_mlflow_errors()
    def log(self, rows: Sequence[Measurement]) -> int:
        """See ``Tracker``."""
        count = 0
        for start in range(0, len(rows), BATCH):
            points = [point for row in rows[start : start + BATCH] for point in self._changes(row)]
            if points:
                self._client.log_batch(self._run, metrics=points)
            self._points |= {(point.key, point.step): point for point in points}
            count += len({point.step for point in points})
        self.version = _last_final(rows, self.version)
        self._tag("hetertrain.version", str(self.version))
        self._points = {key: p for key, p in self._points.items() if p.step > self.version}
        return count

    def _changes(self, row: Measurement) -> Iterator[Any]:
        from mlflow.entities import Metric

        for name, value in _figures(row).items():
            key, at = self._key(name), _milliseconds(row.at)
            before = self._points.get((key, row.version))
            if before is None:
                yield Metric(key, value, at, row.version)
            elif before.value != value:
                # Of two values with one step and timestamp, MLflow would show the larger.
                yield Metric(key, value, max(at, before.timestamp + 1), row.version)

    def _key(self, name: str) -> str:
        """Return a metric's own valid key; a tag keeps its name, and reserves the key for it."""
        key = _mlflow_key(name)
        while self._tags.get(_NAME_TAG + key, name) != name:
            key += "_"
        self._tag(_NAME_TAG + key, name)
        return key

    def _tag(self, key: str, value: str) -> None:
        if self._tags.get(key) != value:
            self._client.set_tag(self._run, key, value)
            self._tags[key] = value

    @_mlflow_errors()
    def describe(self, headline: HeadlineShown) -> None:
        """See ``Tracker``."""
        self._tag("hetertrain.headline.name", headline.name)
        self._tag("hetertrain.headline.direction", headline.direction)

    @_mlflow_errors()
    def has(self, version: int) -> bool:
        """See ``Tracker``; an earlier job of the same name has another run."""
        query = f"name = '{self._job}' and run_id = '{self._run}'"
        known = self._client.search_model_versions(query)
        return any(each.tags.get("hetertrain.version") == str(version) for each in known)

    @_mlflow_errors()
    def register(self, version: VersionWithContributions, model: Path) -> None:
        """See ``Tracker``."""
        folder = f"version-{int(version.version)}"
        self._client.log_artifact(self._run, str(model), folder)
        root = self._client.get_run(self._run).info.artifact_uri
        tags = {f"hetertrain.{name}": text for name, text in lineage(version).items()}
        source = f"{root}/{folder}"
        self._client.create_model_version(self._job, source, run_id=self._run, tags=tags)


def _mlflow_key(name: str) -> str:
    plain = re.sub(r"[^\w./: -]", "_", name.replace("@", "_at_"))[:KEY_CHARACTERS_MAX]
    # Keys are also paths.
    key = "/".join(part if part.strip(".") else "_" for part in plain.split("/"))
    return f"_{key}" if key.startswith("..") else key


def _mlflow_params(values: Values) -> dict[str, str]:
    """Fit names and values to MLflow. A checksum keeps apart those that had to be altered."""
    found = {}
    for name, value in values.items():
        key, text = _mlflow_key(name), value_text(value)
        if len(text) > VALUE_CHARACTERS_MAX:
            ending = f"... {_checksum(text)}"
            text = text[: VALUE_CHARACTERS_MAX - len(ending)] + ending
        found[key if key == name else f"{key}_{_checksum(name)}"] = text
    return found


def _checksum(text: str) -> str:
    return f"{zlib.crc32(text.encode()):08x}"


class TensorBoardTracker:
    """Curves in a folder for TensorBoard; it is rewritten at each start."""

    def __init__(self, job: str, created_at: str, address: str) -> None:
        """Begin again: what an earlier start has written is replaced."""
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        folder, suffix = Path(address) / job, f".hetertrain-{_checksum(created_at)}"
        # TensorBoard shows a folder's first hparams, even those of a deleted job of this name.
        for file in folder.glob("events.out.tfevents.*.hetertrain-*"):
            if file.suffix != suffix:
                (earlier := folder.with_name(job + file.suffix)).mkdir(exist_ok=True)
                file.rename(earlier / file.name)
        self._writer: Any = EventFileWriter(str(folder), filename_suffix=suffix)
        self._job = job
        self.configured_for: object = None
        self._texts: dict[tuple[int, str], str] = {}
        self._hparams: object = None
        self._purge(0)
        self._figures: dict[int, dict[str, float]] = {}
        """What was written for the rows of the last poll, by version."""
        self.version = -1

    def configure(self, first: Values, current: Values) -> None:
        """See ``Tracker``; the text ``parameters`` has the current values."""
        from tensorboard.plugins.hparams.summary_v2 import hparams_pb

        known = {name: _hparam(value) for name, value in first.items() if value is not None}
        self._hparams = hparams_pb(known, trial_id=self._job)
        self._write(0, time.time(), summary=self._hparams)
        # Indented, so that Markdown leaves the values as they are.
        lines = (f"    {printable(name)} = {value_text(each)}" for name, each in current.items())
        self._text(0, "parameters", "\n".join(lines))
        self._writer.flush()

    def log(self, rows: Sequence[Measurement]) -> int:
        """See ``Tracker``; TensorBoard replaces a step only together with all later ones."""
        figures = {row.version: _figures(row) for row in rows}
        changed = [step for step in figures if figures[step] != self._figures.get(step, {})]
        if changed:
            if any(known and step >= changed[0] for step, known in self._figures.items()):
                self._purge(changed[0])
            for row in (row for row in rows if row.version >= changed[0]):
                seconds = _milliseconds(row.at) / 1000
                for name, value in figures[row.version].items():
                    scalar = {"tag": name, "simple_value": value}
                    self._write(row.version, seconds, summary={"value": [scalar]})
            self._writer.flush()
        self._figures, self.version = figures, _last_final(rows, self.version)
        return len(changed)

    def _purge(self, first: int) -> None:
        """Discard the scalars from step ``first`` on."""
        self._write(first, time.time(), session_log={"status": "START"})
        if not first and self._hparams is not None:
            self._write(0, time.time(), summary=self._hparams)
        for (step, tag), text in sorted(self._texts.items()):
            if step >= first:
                self._write_text(step, tag, text)

    def _write(self, step: int, seconds: float, **content: object) -> None:
        from tensorboard.compat.proto.event_pb2 import Event

        self._writer.add_event(Event(step=step, wall_time=seconds, **content))

    def _write_text(self, step: int, tag: str, text: str) -> None:
        shape = {"dim": [{"size": 1}]}
        value = {
            "tag": f"{tag}/text_summary",
            "metadata": {"plugin_data": {"plugin_name": "text"}},
            "tensor": {"dtype": "DT_STRING", "string_val": [text.encode()], "tensor_shape": shape},
        }
        self._write(step, time.time(), summary={"value": [value]})

    def _text(self, step: int, tag: str, text: str) -> None:
        if self._texts.get((step, tag)) != text:
            self._texts[step, tag] = text
            self._write_text(step, tag, text)
            self._writer.flush()

    def describe(self, headline: HeadlineShown) -> None:
        """See ``Tracker``."""
        self._text(0, "headline", f"{headline.name} ({headline.direction})")

    def has(self, version: int) -> bool:
        """See ``Tracker``."""
        return (version, "kept for good") in self._texts

    def register(self, version: VersionWithContributions, model: Path) -> None:
        """See ``Tracker``; there is no place for the model itself."""
        del model
        text = "\n".join(f"- {name}: {value}" for name, value in lineage(version).items())
        self._text(version.version, "kept for good", text)


def _hparam(value: Value) -> Value:
    """Return a value as TensorBoard can show it: its numbers are finite doubles."""
    return value if isinstance(value, int | float) and abs(value) <= 2**53 else value_text(value)


PLACES = {"mlflow": "sqlite:///mlflow.db", "tensorboard": "runs/tensorboard"}
"""Where each tracks to, if nothing else is said."""


def lineage(version: VersionWithContributions) -> dict[str, str]:
    """Return what a version was made of, in short texts."""
    return {
        "version": str(version.version),
        "digest": version.digest,
        "run_id": version.run_id,
        "code": version.package or "installed",
        "parameters": json.dumps(version.parameters),
        "nodes": str(version.num_nodes),
        "coverage": coverage_text(version.coverage),
        "made_at": time_as_sent(version.at),
    }


def follow(client: Client, job: str, tracker: Tracker) -> int:
    """Bring a tracker up to date; return how many measurements were new or changed."""
    from hetertrain_cloud.store.checkpoints import metadata_of  # Too slow to import for --help.

    shown = client.send(routes.show_job(job))
    if shown.headline:
        tracker.describe(shown.headline)
    # Until its first version, a job's parameters can change without having trained anything.
    state = as_sent(shown.specification), shown.code_since
    if shown.version is not None and state != tracker.configured_for:
        tracker.configure(*_first_and_current(client, job, shown))
        tracker.configured_for = state
    count = tracker.log(list(_rows_after(client, job, tracker.version)))
    for version in shown.promoted:
        if not tracker.has(version):
            with tempfile.TemporaryDirectory(prefix="hetertrain-track-") as folder:
                model = Path(folder) / "model.safetensors"
                client.http.download(routes.download_model(job, version).path, model)
                kept = client.send(routes.show_version(job, version))
                # The best version is kept as a mean, which has a digest of its own.
                kept.digest = metadata_of(model)["digest"]
                safe = parameter_values(kept.parameters, _schema(client, job))
                kept.parameters = {n: v for n in kept.parameters if (v := safe[n]) is not None}
                tracker.register(kept, model)
    return count


def _first_and_current(client: Client, job: str, shown: JobShown) -> tuple[Values, Values]:
    """Return the values with which a job's code began, and the current ones, under the same names.

    The cloud has a history only of the task's parameters, so the options are current in both.
    """
    schema, options = _schema(client, job), option_values(as_sent(shown.specification))
    first = current = parameter_values(shown.specification.parameters, schema)
    try:
        began = client.send(routes.show_version(job, shown.code_since))
        first = parameter_values(began.parameters, schema)
    except ControlError as error:
        if error.problem != "version_unknown":  # A long job forgets its oldest versions.
            raise
    unset = dict.fromkeys(first | current)
    return unset | first | options, unset | current | options


def _schema(client: Client, job: str) -> dict[str, Any] | None:
    return client.send(routes.show_job_schema(job=job)).parameters


def _rows_after(client: Client, job: str, after: int) -> Iterator[Measurement]:
    while True:
        rows = client.send(routes.list_metrics(job, after=after, limit=METRICS_MAX))
        yield from rows
        if len(rows) < METRICS_MAX:
            return
        after = rows[-1].version


def run_track(client: Client, a: argparse.Namespace) -> None:
    """Follow a job until interrupted, retrying during outages; or once, without retries.

    Raises:
        ControlError: the control plane refuses, or is unavailable with ``--once``.
        SettingsError: the tracker's library is not installed, or the tracker refuses.
        TransportError: the tracker is unavailable with ``--once``.
    """
    tracker: Tracker | None = None
    created_at = reported = ""
    with suppress(KeyboardInterrupt):
        while True:
            try:
                found_at = time_as_sent(client.send(routes.show_job(a.job)).created_at)
                if tracker is None or found_at != created_at:
                    tracker, created_at = _open_tracker(a, found_at), found_at
                follow(client, a.job, tracker)
                reported = ""
            except (ControlError, TransportError) as error:
                if a.once or not _is_temporary(error):
                    raise
                if str(error) != reported:
                    reported = str(error)
                    sys.stderr.write(f"{printable(reported)}; retrying every {LOOK_SECONDS:g} s\n")
            if a.once:
                return
            time.sleep(LOOK_SECONDS)


def _is_temporary(error: ControlError | TransportError) -> bool:
    return isinstance(error, TransportError) or error.problem.startswith(_TEMPORARY)


def _open_tracker(a: argparse.Namespace, created_at: str) -> Tracker:
    address = a.at or PLACES[a.to]
    try:
        if a.to == "mlflow":
            return MlflowTracker(a.job, created_at, address, a.experiment)
        if a.experiment is not None:
            raise SettingsError("--experiment is for MLflow: TensorBoard compares all jobs in --at")
        return TensorBoardTracker(a.job, created_at, address)
    except ImportError as error:
        raise SettingsError(f"{error}: {install_advice(a.to)}") from error
    except OSError as error:
        raise SettingsError(f"cannot write for {a.to}: {error}; check --at") from error


def _figures(row: Measurement) -> dict[str, float]:
    """Return what to log of a row. The cloud lists a row only once enough nodes have answered."""
    counts: dict[str, float | None] = {
        "hetertrain/nodes": row.nodes,
        "hetertrain/examples": row.examples,
        "hetertrain/relative_training_loss": row.relative_training_loss,
    }
    for name, ends in row.intervals.items():
        counts |= {f"{name}/low": ends[0], f"{name}/high": ends[1]}
    return {name: value for name, value in (row.metrics | counts).items() if value is not None}


def _last_final(rows: Sequence[Measurement], default: int) -> int:
    """Return the last version before the first open row."""
    final = takewhile(lambda row: not row.is_open, rows)
    return max((int(row.version) for row in final), default=default)


def _milliseconds(at: datetime) -> int:
    return int(at.timestamp() * 1000)
