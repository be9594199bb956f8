"""The check before a trial trains: which vehicles can run the task, and how fast is a step?"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

import torch

from hetertrain._cli.progress import track, working
from hetertrain._task import MODEL_SEED, Node
from hetertrain._task.conversion import Conversion
from hetertrain_core.base.acceptance import Finding
from hetertrain_core.base.errors import TaskError
from hetertrain_core.protocol.description import differing
from hetertrain_lab.reports.report import (
    by_reason,
)
from hetertrain_lab.sim.learning.fleet_task import FleetTask, attributed_to
from hetertrain_lab.sim.learning.pooling import PooledData, pool_data
from hetertrain_lab.sim.scenario import Learning
from hetertrain_lab.trial.checks.labels import LabelCheck
from hetertrain_lab.trial.data import (
    TrialData,
)
from hetertrain_lab.trial.fits.own_fits import OwnFits
from hetertrain_lab.trial.settings import TrialSettings
from hetertrain_lab.trial.timing import time_step

SHARED_MODEL = Finding(
    "model_shared",
    "model() returns the same parameters each time, so all simulated vehicles would train "
    "one model",
    "Build a new one there, or return copy.deepcopy(model)",
)
NONE_HELD_OUT = "no held-out examples (add trips or drives, or hold out a larger share)"


@dataclass(frozen=True, slots=True, kw_only=True)
class Probe:
    """What one step and one evaluation on each vehicle have shown."""

    settings: TrialSettings
    learning: Learning
    nodes: tuple[Node, ...]
    """The vehicles that can train."""
    left_out: dict[str, str]
    """Why each of the other vehicles cannot train, by id."""
    sound: Node
    """The first vehicle that both trains and evaluates."""
    typical: Node
    """The vehicle with the median number of examples."""
    examples: dict[str, int] = field(default_factory=dict)
    """The number of training examples of each vehicle that can train, by id."""
    has_batch_norm: bool = False
    conversion: Conversion | None = None
    findings: tuple[Finding, ...] = ()

    def new_task(self) -> FleetTask:
        """Build the task with the probed parameters."""
        settings = self.settings
        seed = settings.seed if self.learning.model_seed is None else self.learning.model_seed
        return FleetTask(
            settings.task,
            settings.parameters,
            seed,
            self.learning.names,
            settings.start,
            device=settings.device,
        )

    @working("Pooling the data")
    def pool(self) -> PooledData:
        """Reload the vehicles' data, and mix it into one stream of batches."""
        task = self.new_task()
        return pool_data(task, [task.trainer(node) for node in self.nodes], self.settings.seed)

    @working("Timing a step")
    def measure_step(self) -> float:
        """Return the seconds that a step of the typical vehicle takes on this machine."""
        task = self.new_task()
        trainer = task.trainer(self.typical)
        with attributed_to(task.name(self.typical)):
            trainer.ready()
        return time_step(trainer.step)


def probe_task(settings: TrialSettings, data: TrialData) -> Probe:
    """Make one step and one evaluation on each vehicle.

    Raises:
        TaskError, TrainError: the task fails, no vehicle can train, or none can evaluate.
    """
    with track("Checking the task on each vehicle", data.num_vehicles) as on_progress:
        return _probe(settings, data, on_progress)


def _probe(settings: TrialSettings, data: TrialData, on_progress: Callable[[float], None]) -> Probe:
    learning, names = _learning(settings, data), data.names
    nodes = learning.nodes(data.num_vehicles, settings.seed)
    torch.set_num_threads(1)
    build = partial(FleetTask, settings.task, settings.parameters, device=settings.device)
    fleet, of_job = build(settings.seed, names), build(MODEL_SEED, names, settings.start)
    is_shared = fleet.shares_weights_with(of_job)
    if is_shared and settings.is_in_memory:  # Training would also overwrite the caller's model.
        raise TaskError(str(SHARED_MODEL))
    # Other frozen tensors would not fit a job's model.
    if settings.start or differing(fleet.frozen, of_job.frozen):
        fleet, learning = of_job, learning.model_copy(update={"model_seed": MODEL_SEED})
    left_out, failures, examples = {}, {}, {}
    fits, labels = OwnFits(fleet), LabelCheck(fleet)
    for done, node in enumerate(nodes):
        on_progress(done)
        try:
            with fits.watched(node) as trainer, attributed_to(fleet.name(node)):
                examples[node.id] = trainer.examples = trainer.ready().examples
                with labels.watched(trainer):
                    trainer.step()
                trainer.write(fleet.initial.vector.copy())
        except TaskError as error:
            if _has_no_examples(fleet, node):
                left_out[node.id] = "no training examples"
            elif isinstance(error.__cause__, TaskError | FileNotFoundError):
                left_out[node.id] = str(error.__cause__)
            else:
                fits.explain(error)
                raise
        else:
            result = fleet.result(trainer.model, trainer)
            is_empty = result.is_held_out and not result.examples
            failures[node.id] = result.failure or NONE_HELD_OUT * is_empty
    if not failures:
        raise TaskError(f"no vehicle can train: {by_reason(left_out, names)}")
    if all(failures.values()):
        raise TaskError(f"no vehicle has a value: {by_reason(failures, names)}")
    nodes = tuple(node for node in nodes if node.id not in left_out)
    return Probe(
        settings=settings,
        learning=learning.model_copy(update={"left_out": tuple(left_out)}),
        nodes=nodes,
        left_out=left_out,
        sound=next(node for node in nodes if not failures[node.id]),
        typical=sorted(nodes, key=lambda node: examples[node.id])[len(nodes) // 2],
        examples={node.id: examples[node.id] for node in nodes},
        has_batch_norm=fleet.has_batch_norm,
        conversion=fleet.conversion,
        findings=(SHARED_MODEL,) * is_shared + _encoding_findings(fits, labels, nodes),
    )


def _encoding_findings(
    fits: OwnFits, labels: LabelCheck, nodes: tuple[Node, ...]
) -> tuple[Finding, ...]:
    """Return the findings about fits, and about labels unless an error already names the line."""
    found = fits.findings()
    return found if any(each.is_error for each in found) else found + labels.findings(nodes)


def _learning(settings: TrialSettings, data: TrialData) -> Learning:
    return Learning(
        task=settings.task,
        task_parameters=dict(settings.parameters),
        data_directory=data.directory,
        whole_files=data.whole_files,
        measures_on_nodes=True,
        averages=True,
        initial_model=settings.start,
        names=data.names,
        device=settings.device,
    )


def _has_no_examples(fleet: FleetTask, node: Node) -> bool:
    with suppress(Exception):  # The caller has the first error, which says more.
        task = fleet.new_task()
        return task.examples(replace(node, parameters=task.parameters)) < 1
    return False
