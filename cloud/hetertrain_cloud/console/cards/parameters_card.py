"""The parameters and options of compared jobs, side by side, with the differences first."""

from collections.abc import Mapping, Sequence
from typing import Any

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import as_sent
from hetertrain_cloud.console.client import ApiClient, ProblemAnswer
from hetertrain_cloud.console.widgets.elements import Region, card, facts, tag
from hetertrain_cloud.console.widgets.list_screen import Columns, ListColumn, ListTable
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.text.parameter_text import (
    OPTION_PREFIX,
    option_values,
    parameter_values,
    value_text,
)

Cells = dict[str, dict[str, str]]
"""One job's cells, by the name of the parameter or option."""


class ParametersCard:
    """Shows a row for each value that differs between jobs, and folds the others away."""

    def __init__(self, api: ApiClient) -> None:
        self._api = api
        self._schemas: dict[tuple[str | None, str | None], dict[str, Any] | None] = {}
        self._region = Region(_show)
        self._note = tag("p", "Reading the tasks' parameters …", "note")

    async def refresh(self, jobs: Sequence[JobShown]) -> None:
        """Show these jobs. The cloud needs a few seconds to load a task for the first time."""
        self._region.show({job.name: await self._cells(job) for job in jobs})
        self._note.set_visibility(False)

    async def _cells(self, job: JobShown) -> Cells:
        code = job.specification.task, job.specification.package
        if code not in self._schemas:
            form = await self._api.send(routes.show_job_schema(job=job.name))
            self._schemas[code] = form.parameters
        values = parameter_values(job.specification.parameters, self._schemas[code])
        of_best = parameter_values(await self._best_parameters(job), self._schemas[code])
        current = dict.fromkeys(of_best) | values | option_values(as_sent(job.specification))
        cells = {name: {"text": value_text(value)} for name, value in current.items()}
        for name in values | of_best:
            if (text := value_text(of_best.get(name))) != cells[name]["text"]:
                cells[name]["note"] = f"the best version had {text}"
        return cells

    async def _best_parameters(self, job: JobShown) -> Mapping[str, Any]:
        """Return the best version's parameters, or the job's if the current code has no record."""
        if job.best is not None and job.best >= job.code_since:
            try:
                return (await self._api.send(routes.show_version(job.name, job.best))).parameters
            except ProblemAnswer as problem:
                if problem.status != 404:
                    raise
        return job.specification.parameters


def _show(jobs: Mapping[str, Cells]) -> None:
    if not jobs:
        return
    every = {name: cell["text"] for cells in jobs.values() for name, cell in cells.items()}
    names = sorted(every, key=lambda name: name.startswith(OPTION_PREFIX))
    same = {
        n: every[n] for n in names if all(c.get(n) == {"text": every[n]} for c in jobs.values())
    }
    differing = [name for name in names if name not in same]
    title = "Parameters and options" + " that differ" * bool(differing)
    with card(title, "card-flush parameters"):
        if differing:
            columns: Columns[str] = (
                ListColumn("Name", str, "code"),
                *(ListColumn(job, cells.get, "figure") for job, cells in jobs.items()),
            )
            ListTable(title, columns, key=lambda name: name).show(differing)
        with tag("details"):
            tag("summary", f"{'The same in all jobs' if len(jobs) > 1 else 'Show'} ({len(same)})")
            facts(same)
