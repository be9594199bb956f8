"""The card of a job's page with the spread of its headline metric over vehicles."""

from typing import Any

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.cards import evaluations
from hetertrain_cloud.console.view import View, to
from hetertrain_cloud.console.widgets import charts
from hetertrain_cloud.console.widgets.elements import Region, Stat, card, link, stats, tag
from hetertrain_cloud.schemas.evaluations import EvaluationShown
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.schemas.spread import Spread
from hetertrain_cloud.text.figure_text import best_result, number
from hetertrain_core.base.url_paths import url_path

PRIVATE = "A private job has no per-vehicle results: the cloud sees only sums."
UNEVALUATED = "No vehicle has evaluated a version on its own data yet."
DELETED = "The vehicles' results were deleted together with this version's model."


def _is_all_named(spread: Spread) -> bool:
    return len(spread.worst) == spread.vehicles + spread.missing


def spread_stats(spread: Spread, num_eligible: int) -> list[Stat]:
    """Sum up a spread, and say which vehicles it is of."""
    num = spread.vehicles + spread.missing
    basis = f"of {num_eligible:,} eligible" * (num_eligible >= num)
    if spread.sampled_from is not None:
        basis = f"a random sample of about {spread.sampled_from:,}"
    found = [("Evaluated on", words.many(num, "vehicle"), basis)]
    if spread.vehicles:
        least, low, high, most = map(number, spread.percentiles)
        of = f"of {words.many(spread.vehicles, 'vehicle')}"
        found.append((f"Median {spread.metric}", number(spread.median), of))
        if not _is_all_named(spread):
            found.append(("Middle 80 %", f"{low} to {high}", of))
        if spread.vehicles > 1:
            found.append(("Range", f"{least} to {most}", of))
    if spread.missing:
        found.append(("No value", words.many(spread.missing, "vehicle"), "failed, or not finite"))
    return found


def spread_chart(spread: Spread, title: str) -> dict[str, Any]:
    """Return a bar for each of a few vehicles, worst first, or a histogram of many."""
    colour = charts.COLOURS[0]
    if not _is_all_named(spread):
        missing = "no value", spread.missing
        return charts.histogram(spread.bins, title, lambda _: ("vehicles", colour), missing)
    names = [node + " (no value)" * (value is None) for node, value in spread.worst.items()]
    return charts.bar_groups(names, {spread.metric: (colour, [*spread.worst.values()])}, title)


def _num_eligible(job: JobShown) -> int:
    return job.coverage.eligible if job.coverage else 0


class SpreadCard:
    """Shows the results of the best version, or else of the newest that vehicles have evaluated."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._counted: object = None
        self._spread: Spread | None = None
        with card():
            self._content = Region(self._show, "stack")

    async def refresh(self, job: JobShown, evaluation: EvaluationShown | None) -> None:
        """Read the spread, but only for a new evaluation: it is a pass over the fleet."""
        version = evaluation.version if evaluation else 0
        if evaluation is None or job.specification.privacy is not None:
            self._spread = None
        elif (evaluation, job.headline) != self._counted:
            self._spread = await self._view.api.send(routes.show_spread(job.name, version))
        self._counted = evaluation, job.headline
        best, _, _ = best_result(job)
        key = self._spread, version, job.headline, best, _num_eligible(job)
        self._content.show((job, version, self._spread), key=key)

    def _show(self, shown: tuple[JobShown, int, Spread | None]) -> None:
        job, version, spread = shown
        if spread is None:
            tag("h2", "Spread over vehicles")
            tag("p", UNEVALUATED if job.specification.privacy is None else PRIVATE, "muted")
            return
        tag(
            "h2",
            f"Spread over vehicles, version {version:,}"
            + " (best)" * (version == best_result(job)[0]),
        )
        if not spread.worst:
            tag("p", DELETED, "muted")
            return
        stats(spread_stats(spread, _num_eligible(job)))
        if spread.vehicles:
            title = evaluations.metric_title(spread.metric, job.headline)
            charts.Chart("chart-large").draw(
                f"{spread.metric} by vehicle", spread_chart(spread, title)
            )
        with tag("div", "", "row"):
            if not _is_all_named(spread):
                tag("span", "Worst:" if spread.direction else "Most unusual:", "muted")
                for node, value in list(spread.worst.items())[:3]:
                    link(f"{node} ({number(value)})", to(url_path("nodes", node)))
            link(
                "Each vehicle's result",
                to(url_path("jobs", job.name, "versions", version)),
                "row-end",
            )
