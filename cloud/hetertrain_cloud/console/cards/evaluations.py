"""How screens show an evaluation: its figures, what they rest on, and what qualifies them."""

from collections.abc import Mapping, Sequence

from hetertrain_cloud.console import words
from hetertrain_cloud.console.widgets.charts import UNMEASURED
from hetertrain_cloud.console.widgets.elements import Stat, Tone, callout, with_code
from hetertrain_cloud.schemas.evaluations import ComparedShown, EvaluationShown, HeadlineShown
from hetertrain_cloud.schemas.jobs import JobShown, Measurement
from hetertrain_cloud.text import depot_text, evaluation_text, figure_text, job_text
from hetertrain_cloud.text.comparison_text import gain_of, verdict_text

Metrics = Mapping[str, float] | None
Notice = tuple[str, str, Tone]
SOURCES = {"cloud": "on the cloud's data", "nodes": "on the nodes' own data"}


def quality_title(evaluation: EvaluationShown | None) -> str:
    """Return a heading that says whose data figures are of."""
    return f"Quality {SOURCES[evaluation.source]}" if evaluation else "Model quality"


def metric_title(name: str, headline: HeadlineShown | None) -> str:
    """Name a metric; only the headline has a known direction."""
    if headline and headline.name == name:
        return f"{name}, {figure_text.direction(headline)}"
    return name


def metric_stats(
    metrics: Metrics, evaluation: EvaluationShown | None, headline: HeadlineShown | None
) -> list[Stat]:
    """Return all of a version's figures, the headline first."""
    values = figure_text.means(metrics, evaluation)
    return [
        (
            metric_title(name, headline),
            figure_text.number(values[name]),
            figure_text.basis(evaluation, name),
        )
        for name in figure_text.ordered(values, headline)
    ]


def headline_cell(
    name: str, metrics: Metrics, evaluation: EvaluationShown | None, *, is_carried: bool = False
) -> dict[str, str]:
    """Return one metric's value with its basis, or the reason why it has none."""
    value = figure_text.means(metrics, evaluation).get(name)
    note = figure_text.basis(evaluation, name)
    if value is None:
        note = figure_text.why_no_value(evaluation, is_carried=is_carried)
    return {"text": figure_text.number(value), "note": note}


def metrics_cell(
    metrics: Metrics, evaluation: EvaluationShown | None, headline: HeadlineShown | None
) -> dict[str, str] | None:
    """Return a table cell with a version's first figure; None: it has none."""
    names = figure_text.ordered(figure_text.means(metrics, evaluation), headline)
    if not names:
        return None
    cell = headline_cell(names[0], metrics, evaluation)
    more = f", {len(names) - 1}\xa0more" if names[1:] else ""
    return cell | {"text": f"{names[0]}\xa0{cell['text']}{more}"}


def headline_stats(job: JobShown) -> list[Stat]:
    """Return the headline metric of a job's best, latest evaluated and released versions."""
    if job.headline is None:
        return []
    name, newest, found = job.headline.name, job.newest, []
    latest = (newest.version if newest else None, newest.metrics if newest else None)
    for label, (version, metrics, evaluation), note in (
        ("Best", figure_text.best_result(job), "being saved" if job.unsaved_best else ""),
        ("Latest", (latest[0], latest[1], job.newest_evaluation), figure_text.latest_note(job)),
    ):
        if version is not None:
            is_carried = figure_text.is_carried(job, version)
            cell = headline_cell(name, metrics, evaluation, is_carried=is_carried)
            if version < job.code_since:
                cell["note"] += "; measured with the earlier code"
            title = f"{label} {name}, version\xa0{version:,}"
            found.append((title, cell["text"], cell["note"] + f"; {note}" * bool(note)))
    if (comparison := job.comparison) is None:
        return found
    for model in comparison.models:
        if model.release and model.version != comparison.best:
            title = f"Released {name} (held-out), version\xa0{model.version:,}"
            found.append((title, figure_text.number(model.value), _rank(name, model)))
    return found


def coverage_stat(job: JobShown) -> Stat:
    """Return the sentence of a job's coverage, with its first words as the figure."""
    figure, word, rest = job_text.coverage(job).partition("eligible")
    is_of_best = job.coverage and job.coverage.basis != "training" and job.best is not None
    return (
        f"Coverage, version\xa0{job.best:,}" if is_of_best else "Coverage",
        figure.strip(),
        word + rest,
    )


def _rank(metric: str, model: ComparedShown) -> str:
    """Say how a released model compares with the best version."""
    if model.gain is None:
        return f"{model.release}; not compared with the best yet"
    return f"{model.release}; the best {verdict_text(metric, gain_of(model), 'this release')}"


def job_notices(job: JobShown) -> list[Notice]:
    """Return a job's warnings, nodes that lack a value, lost updates and its BatchNorm's state."""
    found: list[Notice] = [("Warning", text, "warning") for text in job.warnings]
    tone: Tone = "warning" if any(each.problem for each in job.depots) else "quiet"
    found += [("Depot", f"{text}.", tone) for text in depot_text.job_lines(job.depots)]
    for versions, text in figure_text.job_problems(job).items():
        found.append((f"Missing values in {versions}", text, "warning"))
    if text := figure_text.further_outliers(job):
        found.append(("Further outliers", text, "warning"))
    if text := figure_text.discarded(job):
        found.append(("Discarded", f"The job has lost {text}.", "quiet"))
    if job.batch_norm is not None:
        found.append(("Model", words.sentence(job.batch_norm.text), "quiet"))
    return found


def notices(evaluation: EvaluationShown | None) -> list[Notice]:
    """Return what qualifies one evaluation."""
    if evaluation is None:
        return []
    older = evaluation.approximate
    copies = f"{words.many(older, 'older agent')} evaluated a local copy of the model."
    private = filter(None, (figure.private for figure in evaluation.figures.values()))
    noisy = [words.sentence(text) for each in private for text in evaluation_text.warnings(each)]
    found: list[Notice] = [
        *(("Warning", text, "warning") for text in noisy),
        ("The evaluation is incomplete", figure_text.waiting(evaluation), "busy"),
        ("Missing values", figure_text.problems(evaluation), "warning"),
        ("The metrics are approximate", copies if older else "", "warning"),
    ]
    return [notice for notice in found if notice[1]]


def show_notices(found: Sequence[Notice]) -> None:
    """Show each notice in a box, with a paragraph for each line and `commands` set as code."""
    for title, text, tone in found:
        with callout(title, tone=tone):
            for line in text.splitlines():
                with_code("p", line)


def candidate_text(job: JobShown) -> str:
    """Say whom a job's open candidate waits for; empty: there is none."""
    if (candidate := job.candidate) is None:
        return ""
    return f"Evaluation of version {candidate.version:,}: {figure_text.waiting(candidate)}."


def unmeasured(job: JobShown) -> tuple[str, str]:
    """Return what stands in place of a job's curve while no version has a metric."""
    privacy = job.specification.privacy
    if privacy is None:
        return UNMEASURED
    if privacy.evaluation_share:
        text = "Vehicles evaluate a private job's last version, and any other on request."
        return "No measurement yet", text
    return "No measurement", "Vehicles evaluate a version of this private job only on request."


def curve_note(rows: Sequence[Measurement], evaluation: EvaluationShown | None) -> str:
    """Say what the points of the headline's curve rest on."""
    if evaluation is None:
        return ""
    if evaluation.question:
        return "Each point is a private evaluation, and its bar the 95 % interval."
    parts = []
    found = {"node": {row.nodes for row in rows}, "example": {row.examples for row in rows}}
    for noun in ("example",) if evaluation.source == "cloud" else ("node", "example"):
        if counts := sorted(num for num in found[noun] if num is not None):
            is_weight = noun == "example" and not evaluation.is_held_out
            most = words.many(counts[-1], f"training {noun}" if is_weight else noun)
            parts.append(f"{counts[0]:,} to {most}" if counts[1:] else most)
    return f"Each point is based on {' and '.join(parts)}." if parts else ""
