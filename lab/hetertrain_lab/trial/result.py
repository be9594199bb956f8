"""What ``hetertrain.try_task`` returns. This module imports no large library."""

from __future__ import annotations  # `inspect.signature` must work without the late imports.

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hetertrain_core.base.acceptance import Finding
from hetertrain_core.base.text import printable

if TYPE_CHECKING:
    from torch import nn

    from hetertrain_lab.reports.overview import Overview


@dataclass(frozen=True, slots=True, kw_only=True)
class TrialResult:
    """The result of ``try_task``. A notebook shows it as tables and plots."""

    vehicles: int
    """The size of the fleet whose metrics, curves and model these are."""
    metric: str
    """The name of the headline metric."""
    metrics: Mapping[str, float]
    """All metrics of ``model`` on the vehicles' held-out data, by name."""
    baselines: Mapping[str, float | None]
    """The headline metric of ``pooled``, ``alone_own`` and ``alone_mean``, or with privacy of
    ``plain``, ``without_noise`` and ``untrained``. A baseline that was interrupted is None."""
    last: Mapping[str, float | None] = field(default_factory=dict)
    """The headline metric of the ``fleet`` and of each baseline at the end of training. Compare
    these: the held-out data has chosen the models of ``metrics`` and ``baselines``."""
    curves: Mapping[str, Sequence[tuple[float, float]]] = field(repr=False)
    """Pairs of simulated seconds and a value: for each metric, ``training_loss`` and
    ``learning_rate``. With privacy, they count versions, and cover only the headline metric."""
    model: nn.Module = field(repr=False)
    """The fleet's best model, in eval mode. Its ``local`` tensors are untrained."""
    is_too_short: bool = False
    """Whether the run is too short to rank the fleet, its baselines or compared values."""
    warnings: tuple[str, ...] = ()
    """What may be wrong with the task, its data or the run."""
    errors: tuple[Finding, ...] = ()
    """What is proven wrong, each with a ``code``, a ``text`` and a ``remedy``. Only the result of a
    ``FindingsError`` has any."""
    details: dict[str, Any] = field(repr=False)
    """All that ``hetertrain try --json`` has as ``results``, such as ``forecast``."""
    _overview: Overview = field(repr=False)
    _file: bytes = field(repr=False)

    def save_model(self, path: Path | str) -> Path:
        """Write the trained weights for ``job create --initial-model``, and return their path.

        Args:
            path: the safetensors file to create or replace. ``load_model`` reads it too.

        Raises:
            OSError: the file cannot be written.
        """
        Path(path).write_bytes(self._file)
        return Path(path)

    def show(self) -> None:
        """Print the results, the warnings and the next command, as ``hetertrain try`` does."""
        self._show(has_tables=True)

    def _show(self, *, has_tables: bool) -> None:
        from hetertrain._cli.table import stdout_console

        console = stdout_console()
        rest = self._overview if has_tables else replace(self._overview, parts=())
        console.print(rest.terminal())
        for key in filter(self.details.get, ("report", "model", "next")):
            console.out(f"{key:8}{printable(self.details[key])}", highlight=False)

    def _repr_html_(self) -> str:
        return self._overview.html()
