"""Which of several jobs' best versions wins, if they were evaluated on the same data."""

from collections.abc import Mapping, Sequence
from math import nan

from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.schemas.versions import ResultShown
from hetertrain_cloud.text.description import State
from hetertrain_cloud.text.figure_text import best_result
from hetertrain_core.evaluation.comparison import compare_figures, compare_results, has_same_data
from hetertrain_core.evaluation.evaluation import Headline, Result

NodeResults = Mapping[str, Sequence[ResultShown]]
"""The nodes' results of each job's best version, by job."""
WORSE = State("worse")
UNCLEAR = State("no clear difference", note="chance can explain it")
OTHER_DATA = State("not comparable", "warning", "it was evaluated on other vehicles or data")


def results_of(
    headline: Headline, jobs: Sequence[JobShown], found: NodeResults
) -> list[State | None]:
    """Return each job's result beside the first job, which wins if all others are clearly worse."""
    others = [_beside(headline, job, jobs[0], found) for job in jobs[1:]]
    return [State("winner", "good") if set(others) == {WORSE} else None, *others]


def _beside(headline: Headline, job: JobShown, first: JobShown, found: NodeResults) -> State:
    new, old = (_results(headline, each, found) for each in (job, first))
    ours, theirs = (best_result(each)[2] for each in (job, first))
    if (
        not (ours and theirs and new and new.keys() == old.keys())
        or ours.question
        or theirs.question
    ):
        return OTHER_DATA
    own, other = ours.figures[headline.name], theirs.figures[headline.name]
    if own.nodes != other.nodes or not all(has_same_data(new[node], old[node]) for node in new):
        return OTHER_DATA
    compared = compare_results(headline, new, old)
    if own.is_pooled or ours.source == "cloud":
        num_nodes = own.nodes * (ours.source == "nodes")
        compared = compare_figures(headline, own.mean, other.mean, own.examples, num_nodes)
    return WORSE if compared.difference().is_worse(1.0) else UNCLEAR


def _results(headline: Headline, job: JobShown, found: NodeResults) -> dict[str, Result]:
    """Return the results behind a job's best figure, by node. The cloud's have an empty name."""
    name, evaluation = headline.name, best_result(job)[2]
    if evaluation is None or (figure := evaluation.figures.get(name)) is None:
        return {}
    own = [(each.node, each.metrics.get(name), each.examples) for each in found.get(job.name, ())]
    return {
        node: Result(
            node=node,
            metrics={name: nan if value is None else value},
            examples=examples,
            is_held_out=evaluation.is_held_out,
        )
        for node, value, examples in (
            [("", figure.mean, figure.examples)] if evaluation.source == "cloud" else own
        )
    }
