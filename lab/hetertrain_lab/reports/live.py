"""The live view of a running fleet in a terminal: what it does, and what it waits for.

Pure: it keeps the newest messages and renders them. Names and labels come from nodes, so they are
shown as text, never as markup or as a control sequence of the terminal.
"""

from collections import deque
from math import isfinite

from rich import box
from rich.console import Group, RenderableType
from rich.panel import Panel
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from hetertrain_core.base.text import size
from hetertrain_core.protocol.exchanges.reports import AggregatorStatus
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.releases.phrases import reworded

_LEVELS = "▁▂▃▄▅▆▇█"
SPARK_POINTS = 32


class FleetView:
    """Draws a fleet again and again; it remembers the curve."""

    def __init__(self, title: str, total_seconds: float, metric: str | None = None) -> None:
        """``metric``: the task's headline; None: the first status with metrics fixes it."""
        self._metric = metric
        self._title = title
        self._total_seconds = total_seconds
        self._nodes: dict[str, NodeState] = {}
        self._cloud: AggregatorStatus | None = None
        self._history: deque[float] = deque(maxlen=SPARK_POINTS)

    def render(
        self, elapsed_seconds: float, nodes: dict[str, NodeState], cloud: AggregatorStatus | None
    ) -> RenderableType:
        """Draw the newest states of all nodes, and the status of the job's aggregator."""
        metrics = {} if self._cloud is None else self._cloud.metrics
        if cloud is not None and cloud.metrics and cloud.metrics != metrics:
            name = self._metric = self._metric or next(iter(cloud.metrics))
            self._history.append(cloud.metrics.get(name, float("nan")))
        self._nodes, self._cloud = nodes, cloud
        progress = Table.grid(padding=(0, 1), expand=True)
        progress.add_column(ratio=1)
        progress.add_column(justify="right", no_wrap=True)
        share = min(elapsed_seconds, self._total_seconds)
        clock = f"{elapsed_seconds:4.0f} of {self._total_seconds:.0f} s"
        progress.add_row(ProgressBar(self._total_seconds, share), clock)
        parts = Group(progress, self._job(), self._table())
        return Panel(parts, title=plain(self._title), box=box.ROUNDED)

    def _job(self) -> RenderableType:
        grid = Table.grid(padding=(0, 2))
        status = self._cloud
        if status is None:
            grid.add_row("starting", "loading the task and connecting")
            return grid
        name = self._metric or "metric"
        value = f"{status.metrics[name]:.3f}" if name in status.metrics else "–"
        grid.add_row("version", Text(str(status.version), style="bold"))
        grid.add_row(plain(name), Text(f"{value}  {sparkline(list(self._history))}", style="green"))
        grid.add_row("next sync", Text(self._countdown(status)))
        grid.add_row("waiting for", plain(reworded(status.waiting_for)))
        refused = ", ".join(f"{reason} {count}" for reason, count in sorted(status.refused.items()))
        if refused:
            grid.add_row("refused", plain(refused, style="red"))
        return grid

    @staticmethod
    def _countdown(status: AggregatorStatus) -> str:
        if status.sync_in_seconds is None:
            return "never (synchronous rounds)" if status.version else "–"
        if status.is_syncing:
            return f"sync {status.sync} in progress, at most {status.sync_in_seconds:.1f} s left"
        return f"in {status.sync_in_seconds:.0f} s"

    def _table(self) -> RenderableType:
        table = Table(box=box.SIMPLE_HEAD, expand=True, padding=0, show_edge=False)
        for name, width in (("node", 12), ("data", 10), ("link", 6), ("cell", 9)):
            table.add_column(name, no_wrap=True, max_width=width)
        for name in ("ms/step", "version", "updates", "up / down"):
            table.add_column(name, justify="right", no_wrap=True)
        table.add_column("doing / waiting for", overflow="ellipsis", no_wrap=True, ratio=1)
        for state in sorted(self._nodes.values(), key=lambda s: (s.role != "edge", s.node)):
            table.add_row(*map(plain, self._row(state)), style="" if state.is_online else "dim red")
        return table

    @staticmethod
    def _row(state: NodeState) -> tuple[str, ...]:
        step = f"{state.step_seconds * 1000:.0f}" if state.step_seconds else ""
        return (
            state.node,
            state.label,
            state.tier,
            state.cell,
            step,
            str(state.version) if state.version >= 0 else "–",
            str(state.updates),
            f"{human_bytes(state.bytes_up)} / {human_bytes(state.bytes_down)}",
            reworded(state.waiting_for) if state.is_online else "offline",
        )


def plain(text: str, style: str = "") -> Text:
    """Return a stranger's text as text: neither markup nor anything that steers a terminal."""
    return Text("".join(c if c.isprintable() else "\N{REPLACEMENT CHARACTER}" for c in text), style)


def sparkline(values: list[float]) -> str:
    """Draw the newest values in one line, scaled from the lowest shown to the highest.

    A value that is not finite (a model that diverged) is a gap.
    """
    shown = values[-SPARK_POINTS:]
    finite = [value for value in shown if isfinite(value)]
    low, high = min(finite, default=0.0), max(finite, default=1.0)
    span = (high - low) or 1.0
    return "".join(
        _LEVELS[int((value - low) / span * (len(_LEVELS) - 1))] if isfinite(value) else " "
        for value in shown
    )


def human_bytes(count: int) -> str:
    """Write a number of bytes with its unit (powers of 1000)."""
    return size(count).replace("bytes", "B")
