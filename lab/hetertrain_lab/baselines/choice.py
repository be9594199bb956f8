"""How every side of a comparison arrives at its model: by a job's averaging and selection."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from hetertrain_cloud.evaluation.evaluator import Average
from hetertrain_core.evaluation.evaluation import Headline, Result
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.sim.learning.fleet_task import BestModelChoice, FleetTask

type Validate = Callable[[Checkpoint], list[Result]]
"""Evaluates a model on the validation data, and returns a result for each holder of such data."""


@dataclass(frozen=True, slots=True)
class ValidatedModel:
    """An averaged model, and its results on the validation data."""

    model: Checkpoint
    results: list[Result]


class Chooser:
    """Averages a run's successive models, and keeps the average that validates best."""

    best: ValidatedModel
    last: ValidatedModel

    def __init__(
        self, fleet: FleetTask, validate: Validate | None = None, headline: Headline | None = None
    ) -> None:
        """Evaluate the initial model, which is the first candidate.

        Args:
            fleet: the task and its initial model.
            validate: by default, the task's ``evaluate`` on the cloud's data.
            headline: by default, the task and its first results fix one.

        Raises:
            TaskError: the direction of the headline metric is unknown.
        """
        self._validate = validate or (lambda model: [fleet.in_cloud(model)])
        self._average, self._selection = Average(), BestModelChoice(fleet.task, headline)
        self.add(fleet.initial)
        self.evaluate()

    @property
    def headline(self) -> Headline | None:
        """The metric that chooses, or None while no candidate has had a metric."""
        return self._selection.headline

    def add(self, model: Checkpoint, nodes: Iterable[str] = (), now: float = 0.0) -> None:
        """Add a model to the average, with the arguments of ``Average.add``. The caller must not
        change the model's vector afterwards.
        """
        self._newest = self._average.add(model, nodes, now)

    def evaluate(self) -> None:
        """Make the present average the ``last`` candidate, and the ``best`` if it is better."""
        self.last = ValidatedModel(self._newest, self._validate(self._newest))
        # Without any value the newest model stands, as in a job.
        if self._selection.offer(self.last.results) or not self._selection.best:
            self.best = self.last
