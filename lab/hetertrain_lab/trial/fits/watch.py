"""Collects the fits that a task's code makes, by their place in that code."""

import inspect
import sysconfig
import warnings
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Any

from hetertrain_lab.trial.fits.differences import DataFit

CALLS_MAX = 256
"""A line that fits more often does so for each example, which is the same rule on all vehicles."""
_PASSED_THROUGH = (
    "hetertrain_lab.trial.fits.",
    "numpy.",
    "torch.overrides",
    "torch._tensor",
    "torch.functional",
    "torch._jit_internal",
)


@dataclass(frozen=True, slots=True)
class FitPlace:
    """A place where a task fits something."""

    file: str
    line: int
    name: str
    """The class or function, such as ``StandardScaler`` or ``std``."""
    subject: str = ""
    """The names of its input's columns, which tell apart the calls of a loop."""
    is_explicit: bool = True
    """Whether the call always encodes or scales. A standard deviation has other uses too."""


@dataclass(slots=True)
class FitWatch:
    """One vehicle's fits. To test what they feed, the results of some may be altered."""

    package: str
    """The task's package, which counts as the user's code even if it is installed."""
    altered: FitPlace | None = None
    columns: Collection[int] | None = None
    """The columns to alter, or None for all."""
    wraps_codes: bool = False
    """Whether the highest code of a class is altered to 0, and not to the next integer."""
    fits: dict[FitPlace, list[DataFit | None]] = field(default_factory=dict)
    estimators: dict[int, tuple[Any, FitPlace]] = field(default_factory=dict)
    """The fitted transformers by their id, which holding them keeps unique."""
    is_busy: bool = False
    """Whether a watched call is running, so that further ones are the library's own."""

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Watch nothing within the block."""
        before, self.is_busy = self.is_busy, True
        try:
            yield
        finally:
            self.is_busy = before

    def caller(self, *, is_direct: bool) -> FrameType | None:
        """Return the user's innermost frame. If ``is_direct``, no library may be in between."""
        frame = inspect.currentframe()
        while frame is not None:
            module = str(frame.f_globals.get("__name__"))
            if not module.startswith(_PASSED_THROUGH):
                top = module.partition(".")[0]
                is_library = is_installed(frame.f_code.co_filename)
                if not top.startswith("hetertrain") and (top == self.package or not is_library):
                    return frame
                if is_direct:
                    return None
            frame = frame.f_back
        return None

    def record(self, site: FitPlace, describe: Callable[[], DataFit | None]) -> None:
        """Add a fit. One that cannot be described still counts as a call."""
        fits, fit = self.fits.setdefault(site, []), None
        if len(fits) > CALLS_MAX:
            return
        if self.altered is None:
            # The user's data may be of any type, and watching must not fail the task.
            with suppress(Exception), self.busy(), warnings.catch_warnings(action="ignore"):
                fit = describe()
        fits.append(fit)


@cache
def is_installed(file: str) -> bool:
    """Tell whether a file belongs to Python or to an installed library."""
    is_standard = file.startswith(("<frozen ", sysconfig.get_path("stdlib")))
    return is_standard or not {"site-packages", "dist-packages"}.isdisjoint(Path(file).parts)
