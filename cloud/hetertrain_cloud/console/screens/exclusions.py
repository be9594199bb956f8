"""The card of a job's page with the vehicles that it leaves out."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.request import Route
from hetertrain_cloud.console.view import View, to
from hetertrain_cloud.console.widgets.elements import Region, button, card, link, tag
from hetertrain_cloud.console.widgets.forms import FormField
from hetertrain_cloud.schemas.jobs import ExcludedShown, JobShown
from hetertrain_core.base.url_paths import url_path


class ExcludedVehicles:
    """Lists them, and lets an operator exclude and include vehicles."""

    def __init__(self, view: View, job: str, changed: Callable[[], Awaitable[object]]) -> None:
        """``changed`` is called after each change."""
        self._view, self._job, self._changed = view, job, changed
        with card("Excluded vehicles"):
            self._list = Region(self._draw, "stack")
            if view.may("jobs:write"):
                self._node = FormField("Vehicle", example="car-4")
                with tag("div", "", "row"):
                    button("Exclude", partial(self._send, routes.exclude_nodes, "excluded"))
                    button("Include", partial(self._send, routes.include_nodes, "included"))

    def show(self, job: JobShown) -> None:
        """Show those of a job as the API describes it."""
        self._list.show(job.excluded)

    def _draw(self, excluded: Sequence[ExcludedShown]) -> None:
        if not excluded:
            tag("p", "None. Training and evaluation ignore an excluded vehicle.", "note")
        for each in excluded:
            with tag("div", "", "row"):
                link(each.node, to(url_path("nodes", each.node)))
                if (version := each.sound_version) is not None:
                    text = f"Roll back to version {version:,} to undo its work"
                    link(text, to(url_path("jobs", self._job, "versions", version)))

    async def _send(self, route: Route[JobShown], done: str) -> None:
        if not (node := str(self._node.value).strip()):
            self._node.complain("Enter a vehicle's name.")
            return
        request = route(self._job, body={"nodes": [node]})
        if await self._view.succeeds(request, f"{node} will be {done} within seconds."):
            self._node.set("")
            await self._changed()
