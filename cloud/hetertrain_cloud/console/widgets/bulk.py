"""One action on many nodes: a bar with what can be done to those that are chosen in a list."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.client import ProblemAnswer, Reader
from hetertrain_cloud.console.view import View
from hetertrain_cloud.console.widgets.elements import Menu, Region, button, tag
from hetertrain_cloud.console.widgets.list_screen import List
from hetertrain_cloud.schemas.nodes import ActionResult, NodeShown

PAGE = 200
"""Names asked for at once."""
BATCH = 100
"""Nodes changed by one request: between two of them, other requests have their turn."""


@dataclass(frozen=True, slots=True)
class BulkAction:
    """Something that can be done to nodes: its name, and what to know before."""

    label: str
    text: str = ""
    """Empty: it is done without a question."""
    word: str = ""
    """To be typed, where it cannot be undone."""


ORDERS = {
    "approve": BulkAction("Approve"),
    "revoke": BulkAction(
        "Revoke",
        "They lose all access immediately. Use this for stolen or compromised nodes.",
        "revoke",
    ),
    "decommission": BulkAction("Decommission", "They leave the fleet permanently.", "decommission"),
}
"""By the API's names of actions."""


class ChosenNodes:
    """The bar: how many are chosen, a way to choose all that match, and a button for each order."""

    def __init__(self, view: View, read: Reader[NodeShown], more: Callable[[], object]) -> None:
        """``read`` is what the list is read by; ``more`` adds buttons."""
        self._view, self._read = view, read
        self._list: List[NodeShown] | None = None
        self._is_busy = False
        # Only the text is built again: a click while it changes must not be lost.
        with tag("div", "", "bulk") as self._bar:
            self._text = Region[str](lambda text: tag("strong", text), name="span")
            self._text.props["role"] = "status"
            with tag("div", "", "row") as self._buttons:
                self._all = button("Select all", self._choose_all, "button-small")
                button("Select none", self.clear, "button-small")
                more()
                button("Approve", lambda: self._order("approve"), "button-small")
                with Menu("More for the selected nodes"):
                    for action in ("revoke", "decommission"):
                        label = ORDERS[action].label
                        button(label, lambda a=action: self._order(a), "button-small button-bad")
        self._bar.set_visibility(False)

    def follow(self, nodes: List[NodeShown]) -> None:
        """Be about what is chosen in this list."""
        self._list = nodes

    @property
    def names(self) -> list[str]:
        """The nodes that are chosen."""
        return [] if self._list is None else list(self._list.table.chosen)

    def show(self) -> None:
        """Say how many are chosen."""
        if self._is_busy or self._list is None:
            return
        num = len(self.names)
        total = max(num, self._list.total or 0)
        self._text.show(f"{num:,} of {words.many(total, 'node')} selected")
        self._all.set_visibility(num < total)
        self._buttons.set_visibility(True)
        self._bar.set_visibility(num > 0)

    def clear(self) -> None:
        """Choose none."""
        if self._list is not None and self.names:
            self._list.table.choose([])
        self.show()

    @contextmanager
    def _busy(self) -> Iterator[Callable[[str], None]]:
        """Show progress in place of the buttons, by what is returned."""
        self._is_busy = True
        self._buttons.set_visibility(False)
        try:
            yield self._text.show
        finally:
            self._is_busy = False
            self.show()

    async def _choose_all(self) -> None:
        """Choose all that match now, on whichever page."""
        assert self._list is not None, "nothing is chosen without a list"
        names: list[str] = []
        cursor: str | None = ""
        filters = dict(self._list.asked)
        with self._busy() as say:
            while cursor is not None:
                say(f"{len(names):,} of {self._list.total or 0:,} selected …")
                page = await self._view.attempt(self._read(limit=PAGE, cursor=cursor, **filters))
                if page is None or self._list.asked != filters:  # Other nodes match by now.
                    return
                names += [node.name for node in page.items]
                cursor = page.next_cursor
            self._list.table.choose(names)

    async def _order(self, action: str) -> None:
        """Do something to the chosen nodes, once that is confirmed."""
        order, nodes = ORDERS[action], self.names
        if not order.text:
            await self.carry_out(action, nodes)
            return
        title = f"{order.label} {words.many(len(nodes), 'node')}?"

        async def do() -> None:
            await self.carry_out(action, nodes)

        self._view.confirm(title, order.text, order.label, do, word=order.word)

    async def carry_out(
        self, action: str, nodes: Sequence[str], labels: Mapping[str, str | None] | None = None
    ) -> None:
        """Do something to each of the nodes, batch by batch, and say how it went."""
        more = {} if labels is None else {"labels": labels}
        results: list[ActionResult] = []
        with self._busy() as say:
            for start in range(0, len(nodes), BATCH):
                say(f"{start:,} of {len(nodes):,} done …")
                order = {"action": action, "nodes": list(nodes[start : start + BATCH]), **more}
                try:
                    answer = await self._view.api.send(routes.act_on_nodes(body=order))
                except ProblemAnswer as problem:
                    self._view.refuse(problem)
                    break
                results += answer.results
        if results:
            self._tell(results)
            self.clear()
            if self._list is not None:
                await self._list.refresh()

    def _tell(self, results: Sequence[ActionResult]) -> None:
        refused = [result for result in results if not result.is_done]
        done = words.many(len(results) - len(refused), "node")
        if refused:
            first = f"{refused[0].node}: {refused[0].detail}"
            is_saved = any(result.code == "broker_unreachable" for result in refused)
            outcome = "not yet in force" if is_saved else "refused"
            text = f"Done for {done}, {outcome} for {len(refused):,}. The first is {first}"
            self._view.say(words.sentence(text), is_bad=True)
        elif warning := next((result.detail for result in results if result.detail), ""):
            self._view.say(f"Done for {done}, but {warning}.", is_bad=True)
        else:
            self._view.say(f"Done for {done}.")
