"""The one search for a learning rate, which every side of a benchmark gets."""

from collections.abc import Callable, Iterable

from hetertrain._task import Node
from hetertrain_core.evaluation.comparison import is_better
from hetertrain_core.evaluation.evaluation import Headline, Result
from hetertrain_lab.sim.learning.fleet_task import FleetTask

HIGHER_FACTORS, LOWER_FACTORS = (3.0, 10.0), (0.3, 0.1)
"""The factors on the task's own learning rate, in the order in which they are tried."""


def tune[Run](
    run: Callable[[float], Run], validation: Callable[[Run], Iterable[Result]], headline: Headline
) -> tuple[float, Run]:
    """Find the factor on a learning rate whose run validates best. That takes three or four runs.

    The search starts at 1, and goes up for as long as that is better. If the first step up is not
    better, it goes down in the same way.

    Args:
        run: trains with a factor. It must return even if training diverges.
        validation: returns the validation results of the model that a run has chosen.
        headline: the metric that decides, by a job's rule for its best version.

    Returns:
        The best factor, and its run.
    """
    best_factor, best = 1.0, run(1.0)
    for factors in (HIGHER_FACTORS, LOWER_FACTORS):
        for factor in factors:
            found = run(factor)
            new, old = ({r.node: r for r in validation(each)} for each in (found, best))
            # A job gives a tie to the newer model. Here it goes to the rate nearer the task's own.
            if not is_better(headline, new, old) or is_better(headline, old, new):
                break
            best_factor, best = factor, found
        if best_factor != 1:
            break
    return best_factor, best


def scaled_rate(fleet: FleetTask, node: Node, factor: float) -> float | None:
    """Return the ``learning_rate`` of a trainer or a scenario that is ``factor`` times the task's.

    That is None for a factor of 1, which leaves the optimiser as it is. Any other rate replaces
    those of all parameter groups, so this suits tasks with one rate and no schedule.
    """
    if factor == 1:
        return None
    groups = fleet.trainer_again(node)._optimizer.param_groups
    return factor * max(float(group["lr"]) for group in groups)
