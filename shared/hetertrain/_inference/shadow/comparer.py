"""Measures the disagreement of the active model and the second one, and reports it.

About one prediction a second is compared, and each gives one report. They are evaluated and written
together every few seconds, which costs far less CPU time than one by one.
"""

import math
import threading
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Any

from hetertrain._inference.background import Warnings
from hetertrain._inference.graph.interface import Arrays, copied
from hetertrain._inference.graph.model import GraphModel
from hetertrain._inference.released import Released, Shadow, write_disagreements
from hetertrain._inference.scoring.error_reports import ReportSubject
from hetertrain._inference.shadow.distances import Distances, Samples
from hetertrain._inference.shadow.shadow_run import Answer
from hetertrain_core.releases.release import DISAGREEMENT, WatchRule

Disagreement = Callable[[Arrays, Arrays], Any]
SAMPLE_SECONDS, WRITE_SECONDS = 1.0, 10.0
RULE_SHARE = 0.05
"""Reports wait for at most this share of a rule's time."""
ADVICE = "give hetertrain.runner a function as disagreement"
_Result = float | str | None
"""A disagreement, the digest of the only model that has failed, or None if there is no measure."""


def change_rule(release: Released | Shadow) -> WatchRule | None:
    """Return a release's rule if it bounds the disagreement."""
    with suppress(ValueError):  # It has no rule.
        if (rule := WatchRule.parse(release.manifest.get("watch") or "")).bounds_disagreement:
            return rule
    return None


def is_wanted(active: Released, shadow: Shadow) -> bool:
    """Tell whether a rule needs the disagreement, or the second model is a shadow without one."""
    old, new = (
        (each.manifest.get("serial", 0), each.manifest.get("number", 0), each.version)
        for each in (active, shadow)
    )
    is_open = not shadow.manifest.get("watch") and new >= old
    return bool(is_open or change_rule(active) or change_rule(shadow))


class ShadowComparer:
    """Compares one pair of models. Its methods may be called from different threads."""

    def __init__(
        self,
        model: GraphModel,
        shadow: Shadow,
        function: Disagreement | None,
        names: Collection[str],
        warn: Warnings,
    ) -> None:
        """Without a ``function``, the outputs with these ``names`` are compared by default."""
        self._active, self._shadow, self._output = model.release, shadow.digest, model.output
        self._function, self._warn = function, partial(warn, subject=shadow.digest)
        self._distances = Distances(
            model.interface, names, model.release.manifest.get("metrics", ())
        )
        rules = [rule for each in (model.release, shadow) if (rule := change_rule(each))]
        self.has_rule = bool(rules)
        self._write_seconds = min([WRITE_SECONDS, *(RULE_SHARE * r.seconds for r in rules)])
        self._burst = ReportSubject.of(model.release, shadow).burst
        self._burst_left = self._burst
        self._sample_at, self._write_at = -math.inf, math.inf
        self._results = deque[_Result | tuple[Samples, Samples]]()
        self._writing = threading.Lock()

    def is_due(self, now: float) -> bool:
        """Tell whether to compare a prediction. The first ones suffice for a verdict."""
        return self._burst_left > 0 or now >= self._sample_at

    def add(self, outputs: Arrays, answer: Answer, now: float) -> None:
        """Compare the active model's outputs, which are empty if it has failed, with an answer."""
        self._burst_left -= 1
        self._sample_at = now + SAMPLE_SECONDS
        self._write_at = min(self._write_at, now + self._write_seconds)
        is_sampled = outputs and not (self._function or self._distances.unfit)
        ours = self._distances.sample(outputs) if is_sampled else None
        kept = copied(outputs) if self._function else dict.fromkeys(outputs)
        answer.add_done_callback(partial(self._take, kept, ours))

    def write(self, now: float, *, is_forced: bool = False) -> None:
        """Report what was compared, if that is due."""
        if is_forced:
            self._burst_left = self._burst
        if not (self._results and (is_forced or now >= self._write_at)):
            return
        with self._writing:
            self._write_at = now + self._write_seconds
            taken = [self._results.popleft() for _ in range(len(self._results))]
            measured = self._distances.measure([e for e in taken if isinstance(e, tuple)])
            if None in measured:
                self._lack(f"the two models' outputs have different names or shapes: {ADVICE}")
            results = [*measured, *(each for each in taken if not isinstance(each, tuple))]
            try:
                write_disagreements(self._active, self._shadow, results)
            except OSError as error:
                self._warn("error_not_reported", error)

    def _take(self, ours: Arrays, sampled: Samples | None, answer: Answer) -> None:
        if (theirs := answer.result()) is None or not (ours or theirs):
            return
        if not ours:
            self._results.append(self._active.digest)
        elif not theirs or (self._output not in theirs and not self._function):
            self._results.append(self._shadow)
        elif self._function:
            self._results.append(self._by_function(self._function, ours, theirs))
        elif sampled is None:
            self._lack(f"no default fits the output {self._distances.unfit[0]}: {ADVICE}")
            self._results.append(None)
        else:
            self._results.append((sampled, self._distances.sample(theirs)))

    def _by_function(self, function: Disagreement, ours: Arrays, theirs: Arrays) -> _Result:
        """Apply the function. A model is to blame if it takes only the other one's outputs."""
        if not isinstance(found := _applied(function, ours, theirs), str):
            return found
        self._lack(f"the {DISAGREEMENT} function {found}")
        fails = [isinstance(_applied(function, each, each), str) for each in (ours, theirs)]
        return (self._active.digest, self._shadow)[fails[1]] if sum(fails) == 1 else None

    def _lack(self, reason: str) -> None:
        self._warn("disagreement_not_measured", reason)


def _applied(function: Disagreement, ours: Arrays, theirs: Arrays) -> float | str:
    """Return the function's number, or what is wrong with it."""
    try:
        value = float(function(copied(ours), copied(theirs)))  # Pending truths need the originals.
    except Exception as error:  # The application's function may raise anything.
        return f"failed: {error!r:.300}"
    return value if 0 <= value < math.inf else f"returned {value}, not a number from 0 upwards"
