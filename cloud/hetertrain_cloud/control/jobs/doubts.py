"""Why a version may not be the one to release. These texts name nodes, so they are for operators,
and no part of a release's manifest.
"""

from collections.abc import Collection, Iterator

from hetertrain_cloud.control.db.problems import some_names
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.records.code_record import code_at, is_untrained
from hetertrain_cloud.store.records.evaluation_record import ENTRIES_KEPT, EvaluationRecord
from hetertrain_cloud.text.figure_text import number
from hetertrain_core.base.acceptance import Finding
from hetertrain_core.evaluation.evaluation import Figure, Headline
from hetertrain_core.evaluation.names import direction_of
from hetertrain_core.protocol.rules.comparison import ORDERS, Comparison

BEHIND_VERSIONS_MIN = 20
"""A version is far behind once the job has made this many more, and twice as many in all."""
USUAL_FACTOR = 10
"""A quantile that is this many times the median node's is set by a minority."""
LACKS = "the release lacks"
"""How the doubt about missing metrics begins, which a measurement of its file replaces."""


def release_doubts(
    history: JobHistory, job: str, version: int, best: int | None = None
) -> list[str]:
    """Return the warnings for a release of a job's version; ``best`` is the job's best version."""
    evaluated = history.evaluations([version]).get(version)
    if version and is_untrained(history, version):
        return [f"version {version} is untrained: it has the weights that a model began with"]
    if 0 < version == code_at(history, version).first_version and (row := history.row(version)):
        version = row["rolled_back_to"]  # The same weights, carried over to other code.
    found = list(far_behind(history, version, best))
    if not version and not found:
        why = _why(history, 0, best)
        found.append(f"version 0 is untrained: it is the initial model, and {why}")
    return [*found, *dominated(job, evaluated)]


def far_behind(history: JobHistory, version: int, best: int | None = None) -> Iterator[str]:
    """Warn if most of a job's training came after a version.

    There is no warning for the ``best`` version if it is trained and has beaten a recent one.
    """
    newest, compared = history.newest() or 0, version
    if version and version == best:
        compared = max(version, _last_evaluated(history))
    if newest - compared >= max(compared, BEHIND_VERSIONS_MIN):
        what = "is" if version else "is untrained, and"
        why = _why(history, version, best)
        yield f"version {version} {what} far behind the newest, {newest}: {why}"


def reversed_rule(option: str, rule: str | None, headline: Headline | None) -> Finding | None:
    """Say so if an option's rule asks for bad values of the headline, or of a known metric."""
    if not rule:
        return None
    compared = Comparison.parse(rule)
    name = compared.name
    direction = headline.direction if headline and headline.name == name else direction_of(name)
    is_ordered, is_higher_better = direction and compared.sign in ORDERS, direction == "max"
    if is_ordered and compared.sign.startswith(">") != is_higher_better:
        word, sign = ("higher", ">=") if is_higher_better else ("lower", "<=")
        finding = (
            f"the {option} rule '{rule}' accepts a bad model and rejects a good one, because "
            f"{word} {name} is better"
        )
        return Finding("rule_reversed", finding, f"Compare with {sign}")
    return None


def _last_evaluated(history: JobHistory) -> int:
    return max((int(row["version"]) for row in history.metrics(1)), default=0)


def dominated(job: str, record: EvaluationRecord | None) -> Iterator[str]:
    """Warn if one node decides the mean of an evaluation's first metric, the headline."""
    if record is None:
        return
    for name, figure in list(record.summary.figures.items())[:1]:
        if figure.dominant:
            yield _dominance(job, record.version, name, figure)


def _dominance(job: str, version: int, name: str, figure: Figure) -> str:
    word = "pooled" if figure.pooled else "mean"
    return (
        f"{figure.dominant} dominates the {word} {name} of version {version}: "
        f"{number(figure.mean)} with it, {number(figure.mean_without)} without. "
        f"See hetertrain version results {job} {version}"
    )


def figure_doubts(
    history: JobHistory,
    job: str,
    carried: Collection[str],
    record: EvaluationRecord | None,
    wanted: Collection[str],
) -> Iterator[str]:
    """Warn of the figures that a vehicle's program may read from a release.

    Args:
        history: the job's.
        job: its name.
        carried: the names of the release's metrics.
        record: the evaluation that they are from.
        wanted: the job's ``release_metrics``. Pooled figures are looked at in any case.
    """
    recent = [
        each.summary
        for source in ("cloud", "nodes")
        for each in history.newest_evaluations(source, ENTRIES_KEPT)
    ]
    pooled = (n for s in recent for n, each in s.figures.items() if each.pooled or each.unpooled)
    if lacking := [name for name in dict.fromkeys([*wanted, *pooled]) if name not in carried]:
        yield f"{LACKS} {', '.join(lacking)}: a vehicle's program cannot read it there"
    if record is None:
        return
    yield from record.summary.averaging_warnings()
    for place, (name, figure) in enumerate(record.summary.figures.items()):
        if not (name in wanted or figure.pooled or figure.unpooled):
            continue
        if not figure.pooled and record.source == "nodes":
            why = f": {figure.unpooled:,} gave no statistics"
            yield f"{name} is a mean over nodes, not a pooled metric{why * bool(figure.unpooled)}"
        if figure.dominant:
            if place:  # ``dominated`` has the headline.
                yield _dominance(job, record.version, name, figure)
        elif figure.pooled == "quantile" and 0 < USUAL_FACTOR * (figure.usual or 0) < figure.mean:
            yield (
                f"a few nodes dominate {name}: it is {number(figure.mean)}, and "
                f"{number(figure.usual)} on the median node. See hetertrain version results {job} "
                f"{record.version}"
            )


def _why(history: JobHistory, version: int, best: int | None) -> str:
    """Say what is known of the versions after ``version``; ``best`` is the job's best version."""
    if best is not None and best > version:
        return f"the best is version {best}"
    for waiting in history.newest_evaluations("nodes", 1):
        if waiting.version > version and not waiting.is_complete:
            have = f"{waiting.summary.answered} of the {waiting.needed} answers that it needs"
            absent = f" (none from {some_names(waiting.absent)})" if waiting.absent else ""
            return f"the evaluation of version {waiting.version} has {have}{absent}"
    if (last := _last_evaluated(history)) <= version:
        return "no later version has been evaluated"
    return f"no later version has beaten it, and the last to be evaluated was {last}"
