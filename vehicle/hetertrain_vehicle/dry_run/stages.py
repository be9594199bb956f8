"""The process of a dry run: takes a task through what cloud and vehicle will do with it.

``hetertrain._sandbox.dry_run`` starts it, and says what it is asked. A large model is in memory
about three times: the trainer's, its gradients and one vector. Versions wait in the scratch folder.
"""

import gc
import json
import os
import re
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from math import isfinite
from pathlib import Path
from time import monotonic, process_time

import numpy as np
import torch

from hetertrain._data import skipped
from hetertrain._export.check import InputsError
from hetertrain._export.verdict import ExportVerdict
from hetertrain._export.verification import ExportVerification
from hetertrain._sandbox.built_model import ORIGIN_KEY, Built, origin_mark, write_shared
from hetertrain._sandbox.dry_run import DryRunStage
from hetertrain._sandbox.stages import InconclusiveError, Stages, serve
from hetertrain._sandbox.task_process import INITIAL_MODEL, export, judge_export, personal_warning
from hetertrain._task import (
    Node,
    Task,
    evaluate,
    find_task,
    frozen_of,
    load_model,
    make_task,
    read_tensors,
)
from hetertrain._task.failures import causes, describe
from hetertrain._task.private import SUITABILITY_KEY, examine
from hetertrain_core import codec
from hetertrain_core.base.acceptance import Finding, suspicion
from hetertrain_core.base.errors import TaskError
from hetertrain_core.evaluation.evaluation import Result, check_direction, headline_name
from hetertrain_core.learning.layout import Integers, Vector
from hetertrain_core.protocol.description import differing
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_core.protocol.model import plain_integers
from hetertrain_core.releases.packages import hub_files
from hetertrain_core.storage.spill import SPILL_BYTES_MIN, Spill, trim_heap
from hetertrain_vehicle.dry_run import inspection
from hetertrain_vehicle.dry_run.inspection.rebuilt import NOT_COMPARED, Located, placed
from hetertrain_vehicle.dry_run.real_calls import RealCalls
from hetertrain_vehicle.trainer.commands import carry_out_command
from hetertrain_vehicle.trainer.optimizer.eager_optimizers import defer_compiler
from hetertrain_vehicle.trainer.trainer import Trainer, start_trainer
from hetertrain_vehicle.trainer.trainer_state import TrainerState

STEPS = 2
"""Of each stage that trains."""
EVALUATION_SECONDS_MAX = 30.0
"""An evaluation that took longer is not repeated with other weights."""
EPOCH_SHARE, EPOCH_SECONDS_MIN = 0.15, 0.3
"""An epoch is finished if that takes this share of the CPU time so far, or these seconds."""
CLOUD_TORCH = "2.13"
"""The oldest that the cloud exports with."""
REMEDIES = {
    DryRunStage.BUILD: "Correct that line; the cloud builds the model without data, with node=None",
    DryRunStage.TRAIN: "Correct that line, or give it data as a vehicle has it",
    DryRunStage.VERSION: (
        "A version replaces the model's values and the optimiser between two steps: keep no "
        "optimiser or graph of an earlier step"
    ),
    DryRunStage.RESTART: (
        "At each ignition, a new task object goes on from the newest version: it must not need "
        "what an earlier one computed, or fail on the files that it left"
    ),
    DryRunStage.EVALUATE: (
        "Correct that line: evaluate gets the model in eval mode, and returns numbers"
    ),
    DryRunStage.EXAMINE: (
        "A private job calls local_step with plain SGD in place of the task's optimiser"
    ),
    DryRunStage.EXPORT: "Correct that line; the cloud exports without data, in a sandbox",
}


class _DryRunStages:
    """The stages, and what each leaves to the next."""

    def __init__(self, stages: Stages, read: Mapping[str, skipped.Skipped]) -> None:
        """``read`` collects the readers' latest report on each file."""
        self._stages, self._asked = stages, stages.asked
        self._scratch = Path(self._asked["scratch"])
        self._metrics: list[str] | None = None
        self._to_inspect: dict[str, float] = {}
        """The metrics, if they rest on examples and are quick to compute again."""
        self._findings: list[Finding] = []
        self._read = read
        self._notes: list[str] = []
        self._began = process_time()
        self._state: list[str] | None = None
        self._offsets_classes = self._asked["private_origin"] is None
        self._heads: dict[str, int] | None = None
        """The classes of each head whose loss gets an offset; None: no turn has looked for any."""
        self._rates: list[list[list[float]]] = []
        """The optimiser's learning rates, by stage and step."""
        self._real = RealCalls()
        self._spill, self._is_large = Spill(self._scratch), False
        self._begin(DryRunStage.BUILD)
        sys.path[:0] = self._asked["path"]
        self._scratch.mkdir(parents=True, exist_ok=True)
        self._split = inspection.SplitCheck(self._asked["task"])
        with self._split.entropy.applied():
            self._class = find_task(self._asked["task"])
        stages.method = self._class.model
        self._cloud = cloud = Built.of(self._class, self._asked["parameters"], may_shape=True)
        self._class, self._conversion, self._trained = type(cloud.task), None, None
        self._must_repack = bool(cloud.shaping and self._asked["repacks"])
        if (file := self._asked["warm_start"]) is not None and not self._must_repack:
            has_own = self._class.convert_weights is not Task.convert_weights
            self._begin(DryRunStage.CONVERT, self._class.convert_weights if has_own else None)
            self._conversion, self._trained = cloud.convert(Path(file))
        vector, integers = cloud.layout.flatten(read_tensors(cloud.model))
        self._is_large = vector.nbytes >= SPILL_BYTES_MIN
        self._initial = self._evaluated = self._spill.put(vector), integers
        self._frozen = frozen_of(cloud.task, cloud.model)
        if text := personal_warning(cloud.task, cloud.model):
            self._findings.append(suspicion("tensors_local", text))

    def run(self) -> None:
        """Run the stages after the first."""
        if self._must_repack:
            self._answer()
            return
        node, trainer, metadata = self._node(), None, {}
        frozen = inspection.inspect_frozen(self._cloud.task, self._cloud.model, self._new_task)
        self._add(frozen, self._class.model)
        self._metadata = self._cloud.metadata(self._trained)
        if node is None:
            self._check_direction(self._cloud.task, [])
        else:
            self._drop_built_model()
            try:
                trainer = self._live(node)
            except TaskError as error:
                # The trainer begins such a message with the method whose result it refuses.
                name = re.split(r"\W", str(error))[0]
                if callable(method := getattr(self._class, name, None)):
                    self._stages.method = method
                raise
        if (origin := self._asked["private_origin"]) is not None:
            self._begin(DryRunStage.EXAMINE, self._class.local_step)
            found = examine(self._new_task(), node)
            metadata[SUITABILITY_KEY] = replace(found, origin=origin).to_json()
        if self._asked["origin"]:
            metadata[ORIGIN_KEY] = origin_mark(self._cloud.name, self._asked["origin"])
        # Not from the model: a task that caches it has had it trained on the sample.
        file = self._write(INITIAL_MODEL, self._initial, metadata)
        self._answer()
        if trainer is not None and self._asked["exports"]:  # Before the inspection's steps.
            file = self._write("version.safetensors", self._evaluated)
        self._inspect(trainer, is_private=origin is not None)
        self._answer()
        self._drop_built_model()
        self._free(trainer)
        exported = self._export(file) if self._asked["exports"] else None
        if trainer is not None or (exported and self._class.export is not Task.export):
            self._compare(trainer, exported)
            self._answer()
        if node is not None and trainer is not None and inspection.may_mix_devices(trainer):
            del trainer
            self._free(None)
            imported = self._split.imported_again(self._class)
            self._findings += inspection.inspect_devices(imported, self._asked["parameters"], node)
            self._answer()

    def visit(self) -> None:
        """Call each of the task's methods that may load a hub's file or need a GPU, with as little
        work as possible. A faulty export is left for the full rehearsal to report.
        """
        if (node := self._node()) is not None:
            self._begin(DryRunStage.TRAIN)
            trainer = self._start(node, TrainerState(self._scratch / "trainer"))
            self._train(trainer, 0, self._initial)
            self._begin(DryRunStage.EVALUATE, self._class.evaluate)
            self._evaluate(trainer)
        with suppress(Exception):
            self._cloud.task.inputs()
            if self._asked["exports"] and self._class.export is not Task.export:
                export(self._stages, self._cloud.task, self._cloud.model.eval())

    def _begin(self, stage: DryRunStage, method: object = None) -> None:
        self._stages.begin(stage, method, REMEDIES.get(stage, ""))

    def _drop_built_model(self) -> None:
        self._cloud = replace(self._cloud, model=None)
        self._free(None)

    def _free(self, trainer: Trainer | None) -> None:
        """Free what the work so far has left of a large model, such as a trainer's gradients."""
        if self._is_large:
            if trainer is not None:
                trainer.model.zero_grad(set_to_none=True)
            self._spill.release()
            gc.collect()
            trim_heap()

    def _load_evaluated(self, trainer: Trainer) -> None:
        self._free(trainer)
        trainer.load(*self._evaluated)
        self._spill.release()

    def _answer(self) -> None:
        of_data = skipped.findings(list(self._read.values()))
        found = {
            "findings": [asdict(each) for each in dict.fromkeys((*self._findings, *of_data))],
            "notes": self._notes,
            "state": self._state,
            "heads": self._heads,
            "shaping": self._cloud.shaping,
            "conversion": self._conversion and self._conversion.model_dump(),
        }
        self._stages.answer({"task": self._cloud.name, "metrics": self._metrics, **found})

    def _write(
        self, name: str, version: tuple[Vector, Integers], metadata: dict[str, str] | None = None
    ) -> Path:
        layout, file = self._cloud.layout, self._scratch / name
        tensors = layout.unflatten(*version) | dict(layout.constants)
        write_shared(layout, tensors, file, self._metadata | (metadata or {}))
        self._spill.release()
        return file

    def _new_task(self) -> Task:
        return make_task(self._class, self._asked["parameters"])

    def _node(self) -> Node | None:
        if self._asked["node"] is None:
            return None
        data = self._stages.data_directory = self._asked["data"] and Path(self._asked["data"])
        parameters = self._cloud.task.parameters
        device = self._stages.use_device(self._asked["device"] or "cpu")
        return Node(
            **self._asked["node"], data_directory=data, parameters=parameters, device=device
        )

    def _live(self, node: Node) -> Trainer:
        """Be a vehicle for two trips; return its trainer, which holds the second version."""
        state = TrainerState(self._scratch / "trainer")
        self._begin(DryRunStage.TRAIN)
        trainer = self._start(node, state)
        version = self._train(trainer, 0, self._initial)
        self._begin(DryRunStage.VERSION)
        self._train(trainer, 1, version)
        self._begin(DryRunStage.RESTART)
        state.save_personal(trainer.personal, is_last=True)
        state.save_position(trainer.position, "", is_last=True)
        state.save_progress(trainer.progress, is_last=True)
        self._check_state(trainer)
        del trainer
        self._free(None)
        trainer = self._start(node, TrainerState(self._scratch / "trainer"))
        self._evaluated = self._train(trainer, 1, version)
        self._check_state(trainer)
        self._begin(DryRunStage.EVALUATE, self._class.evaluate)
        self._load_evaluated(trainer)
        self._evaluate(trainer)
        self._values = inspection.TaskValues(trainer.task)
        return trainer

    def _check_state(self, trainer: Trainer) -> None:
        self._state = inspection.list_state(trainer)
        self._heads = trainer.classes.heads if self._offsets_classes else None
        for finding, method in inspection.inspect_state(trainer, self._rates):
            self._add([finding], method)

    def _start(self, node: Node, state: TrainerState) -> Trainer:
        """Start as a vehicle does: with default parameters, until it hears the job's."""
        self._stages.method = self._class.model
        with self._split.entropy.applied():
            trainer = start_trainer(self._class, node, state, "", job_layout=self._cloud.layout)
            self._stages.method = self._class.examples
            trainer.ready()
            if parameters := self._asked["parameters"]:
                trainer = trainer.with_parameters(json.dumps(parameters))
        return trainer

    def _train(
        self, trainer: Trainer, number: int, version: tuple[Vector, Integers]
    ) -> tuple[Vector, Integers]:
        """Train on a version; return the next, as if a second vehicle had changed nothing."""
        has_own_step = self._class.local_step is not Task.local_step
        self._stages.method = self._class.local_step if has_own_step else self._class.loss
        trained, integers = version[0].copy(), plain_integers(version[1])
        self._free(trainer)
        command = TrainCommand(
            steps=1,
            is_fresh=True,
            has_start=True,
            integers=integers,
            version=number,
            offsets_classes=self._offsets_classes,
        )
        self._rates.append([])
        with self._real.recorded(trainer.model), self._split.trained.recorded(trainer.model):
            for _ in range(STEPS):
                report = carry_out_command(trainer, command, trained, skips=False)
                command = replace(command, is_fresh=False, has_start=False)
                self._rates[-1].append(trainer.schedules.rates)
        self._free(trainer)
        for run in codec.runs(trained.size):
            trained[run] -= (trained[run] - version[0][run]) / 2
        return self._spill.put(trained), np.asarray(report.integers, np.int64)

    def _evaluate(self, trainer: Trainer) -> None:
        task, began = trainer.task, monotonic()
        schedules = trainer.schedules.state
        with (
            self._real.recorded(trainer.model),
            self._split.evaluating(trainer.model),
        ):
            metrics, examples = evaluate(task, trainer.model, trainer.node)
        if trainer.schedules.state != schedules:
            text = (
                "evaluate steps the learning rate's schedule, but runs whenever the job asks, also "
                "for old versions, and never on some vehicles"
            )
            self._add(
                [Finding("schedule_in_evaluate", text, "Step it in local_step")], task.evaluate
            )
        if examples != 0 and monotonic() - began < EVALUATION_SECONDS_MAX:
            self._to_inspect = metrics
        self._metrics, name = list(metrics), task.headline_metric
        if metrics and name is not None and name not in metrics:
            raise TaskError(
                f"headline_metric is {name!r}, but evaluate returns {', '.join(metrics)}: name one "
                "of these"
            )
        self._check_direction(task, [Result(node=trainer.node.id, metrics=metrics)])
        if bad := [name for name, value in metrics.items() if not isfinite(value)]:
            text = f"evaluate returns no finite {bad[0]}, and such a value does not count"
            self._add(
                [suspicion("metric_not_finite", text, "Check the held-out data")], task.evaluate
            )
        if names := differing(trainer.frozen, self._frozen):
            text = (
                f"model(node) builds other frozen tensors than model(None), which a release has: "
                f"{', '.join(names)}. Such a vehicle's results do not count"
            )
            self._add([Finding("frozen_differs", text, "Build them without its data")], task.model)

    def _check_direction(self, task: Task, results: list[Result]) -> None:
        """Refuse a headline without a direction, unless the job never evaluates."""
        if self._asked["headline"] is None:
            return
        name, direction = self._asked["headline"]
        own = headline_name(results, task.headline_metric)
        if name in (None, task.headline_metric):
            name, direction = own, direction or task.headline_direction
        check_direction(results, name, direction)
        if name == own and direction != task.headline_direction and direction and results:
            task.headline_direction = direction  # The later stages judge by it.

    def _inspect(self, trainer: Trainer | None, *, is_private: bool) -> None:
        """Find training that goes nowhere, as far as the data allows."""
        self._begin(DryRunStage.INSPECT)
        if trainer is None:
            if not is_private:
                built = self._cloud.task, self._cloud.model, self._cloud.layout
                self._add(inspection.inspect_counts_without_data(*built), self._class.model)
                found = inspection.inspect_optimizer(self._cloud.task, self._cloud.model)
                self._add(found, self._class.optimizer)
            return
        self._load_evaluated(trainer)  # An examination may have trained a cached model.
        of_evaluation = inspection.inspect_evaluation(trainer, self._to_inspect)
        self._free(trainer)
        of_steps = inspection.inspect_steps(trainer, is_private=is_private)
        self._add(inspection.inspect_counts(trainer, self._real.calls), self._class.model)
        self._free(trainer)
        if of_evaluation:
            # Until an epoch's end has fitted a threshold, all weights may raise the same alarms.
            with suppress(Exception, SystemExit):
                if not inspection.finish_epoch(trainer, self._epoch_seconds()):
                    metrics = trainer.measure()
                    if metrics != self._to_inspect:
                        of_evaluation = (
                            inspection.inspect_evaluation(trainer, metrics) and of_evaluation
                        )
        # The job may never evaluate, or go by another metric than the one that was inspected.
        headline = self._asked["headline"]
        is_used = headline is not None and headline[0] in (None, trainer.task.headline_metric)
        self._add(
            [e.proven_if(e.is_error and is_used) for e in of_evaluation], self._class.evaluate
        )
        has_own_step = self._class.local_step is not Task.local_step
        self._add(of_steps, self._class.local_step if has_own_step else None)
        self._findings += self._split.inspect(trainer, self._asked["parameters"])

    def _add(self, findings: Iterable[Finding], method: object) -> None:
        self._findings += [placed(each, method, self._stages.code) for each in findings]

    def _export(self, file: Path) -> tuple[Path, ExportVerdict]:
        """Export a version as the cloud does; return the folder, and the cloud's verdict on it."""
        self._begin(DryRunStage.EXPORT, self._class.model)
        task = self._new_task()
        model, verification = load_model(task, file, {}), ExportVerification(self._real.calls)
        self._free(None)
        try:
            with verification.applied():
                folder = export(self._stages, task, model)
            del model
            self._free(None)
            verdict = judge_export(
                task, lambda: load_model(self._new_task(), file, {}), folder, verification
            )
        except InputsError as error:
            # Not the line of forward where it shows: the fault is in inputs().
            raise TaskError(str(error)) from None
        except Exception as error:  # the user's code may raise anything
            if why := self._differs_in_cloud(error):
                raise InconclusiveError(why) from None
            raise
        if not any(folder.iterdir()):
            raise TaskError("export() wrote no file: write the release's files into its directory")
        return folder, verdict

    def _differs_in_cloud(self, error: Exception) -> str:
        """Say why an export may work in the cloud although it failed here; empty: it cannot."""
        if isinstance(error, ImportError):
            return (
                f"{error.name or error} is missing. Install it here too to check the export; the "
                "extra 'cloud' has the ONNX libraries"
            )
        text = describe(error, code=self._stages.code)
        needs_tool = any(isinstance(c, ImportError | FileNotFoundError) for c in causes(error))
        if needs_tool and self._class.export is not Task.export:
            return text
        if torch.__version__ < CLOUD_TORCH:
            return f"{text}; but torch is {torch.__version__} here, and newer in the cloud"
        return ""

    def _compare(
        self, trainer: Trainer | None, exported: tuple[Path, ExportVerdict] | None
    ) -> None:
        """Compare the vehicle's model with a release's, and that with the files of its export."""
        self._begin(DryRunStage.COMPARE)
        rebuilt, of_model = None, list[Located]()
        if trainer is not None:
            try:
                self._load_evaluated(trainer)
                if error := inspection.finish_epoch(trainer, self._epoch_seconds()):
                    cause = describe(error, code=self._stages.code)
                    # The epoch was cut short, which may be the cause.
                    text = f"training fails at the end of an epoch: {cause}"
                    self._findings.append(suspicion("epoch_failed", text))
                self._free(trainer)
                rebuilt = inspection.Rebuilt(
                    trainer,
                    self._new_task(),
                    self._real.calls,
                    evaluates=bool(self._to_inspect),
                    exports=exported is not None,
                )
                of_model = rebuilt.inspect(self._values.learnt(self._new_task()))
                rebuilt.load(*self._evaluated)
                self._spill.release()
                self._notes += rebuilt.notes
            except Exception as failure:  # The inspection's steps may have broken the model.
                self._notes.append(f"{NOT_COMPARED}: {describe(failure, code=self._stages.code)}")
        if exported is not None and self._class.export is not Task.export:
            files = inspection.inspect_files(rebuilt, *exported, is_trained=False)
            self._notes += files.notes
            of_model = files.merged(of_model, self._class.export)
        for finding, method in of_model:
            self._add([finding], method)

    def _epoch_seconds(self) -> float:
        return max(EPOCH_SHARE * (process_time() - self._began), EPOCH_SECONDS_MIN)


def run_stages(stages: Stages) -> None:
    """Run the stages that the caller has asked for."""
    read: dict[str, skipped.Skipped] = {}
    with skipped.listening(lambda report: read.update({report.path: report})):
        if log := stages.asked.get("hub_log"):
            hub_files.record(Path(log))
            os.chdir(stages.asked["scratch"])
            _DryRunStages(stages, read).visit()
        elif stages.asked.get("is_brief"):
            _DryRunStages(stages, read).visit()
        else:
            _DryRunStages(stages, read).run()


if __name__ == "__main__":
    defer_compiler()
    serve(run_stages)
