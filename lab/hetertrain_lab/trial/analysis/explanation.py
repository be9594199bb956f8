"""``hetertrain try --explain``: why is the fleet behind the pooled model?

Each control removes one cause in addition to the earlier ones that helped, and what it gains is
that cause's share of the gap. The order runs from the narrow causes to the broad ones: with evenly
dealt data, neither BatchNorm nor a fast vehicle could do harm, and a longer run makes up for a part
of each. Those two therefore share their gain with the data (``_divide``).
"""

from dataclasses import dataclass, replace
from math import inf

from hetertrain._cli.progress import working
from hetertrain_core.base.errors import TaskError, TrainError
from hetertrain_core.evaluation.evaluation import summarise
from hetertrain_lab.demo.references import References
from hetertrain_lab.reports.overview import ReportPart
from hetertrain_lab.reports.report import POOLED, format_number
from hetertrain_lab.trial.fleet import Control, FleetRun, run_fleet
from hetertrain_lab.trial.gap import Scale

LENGTH_FACTOR = 4
"""The last control trains up to this many times as long, or until it reaches the pooled model."""
LAG_UPDATES = 4
"""What compression leaves out comes with the next few updates, on any link. A fleet that lags by
no more than this many suffers only because its run is short."""
SHARE_MIN = 0.15
"""A cause with a smaller share of the gap gets no remedy: another seed may move that much."""

COMPRESSION, HARDWARE, BATCH_NORM, DATA, LENGTH = (
    "compression",
    "unequal_hardware",
    "batch_norm",
    "unlike_data",
    "short_run",
)
TEXTS = {
    COMPRESSION: (
        "compression and slow links",
        "no compression, fast links",
        "Updates arrive late or in part. Check that --step-seconds is your vehicles' time, because "
        "slower steps leave the links more time. Share fewer tensors with the task's 'shared', or "
        "see whether uncompressed updates do better on these links: --compare compression=on,off.",
    ),
    HARDWARE: (
        "unequal hardware",
        "equal vehicles",
        "Fast vehicles count for more than their data, and slow ones for less. If your vehicles "
        "are alike, use --equal-hardware. Otherwise slow the fast ones with the vehicle setting "
        "trainer_cpu_share.",
    ),
    BATCH_NORM: (
        "BatchNorm's statistics",
        "pooled, with batches of one vehicle",
        "Each vehicle normalises by its own data, but the model keeps one set of statistics. Try "
        "--compare fix_batch_norm=off,on, or use GroupNorm or LayerNorm.",
    ),
    DATA: (
        "non-IID data",
        "data shuffled across vehicles",
        "Between updates, each vehicle drifts towards its own data. That mostly slows the fleet, "
        "so try --steps {steps} first. Then restrain the drift with a lower learning rate, or with "
        "--compare strategy_options.proximal_mu=0,0.01,0.1. If vehicles differ in a way that the "
        "inputs do not show, add that as an input, or make the last layer 'local'.",
    ),
    LENGTH: (
        "too short a run",
        f"up to {LENGTH_FACTOR} times the steps",
        "The fleet's steps are parallel, and achieve less than as many in a row. Train longer "
        "(--steps {steps}), with any learning rate schedule lengthened to match, or compare higher "
        "learning rates. A real job trains until its loss stops falling.",
    ),
}
"""Each cause's name, its control, and its remedy."""
PASSING_LAG = (
    "What compression leaves out arrives a few updates later, and this run has only a few. A "
    "longer one hardly feels that: use --steps {steps}, and your vehicles' --step-seconds."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class GapCause:
    """What one control has shown."""

    name: str
    figure: float | None = None
    """The control's best value of the headline metric, or None if it did not run."""
    share: float | None = None
    """Of the gap, from 0 to 1."""
    reason: str = ""
    """Why the control did not run."""
    remedy: str = ""


@dataclass(frozen=True, slots=True)
class GapExplanation:
    """The causes of one gap, in the order of their controls."""

    fleet: float
    pooled: float
    causes: tuple[GapCause, ...]

    @property
    def ranked(self) -> list[GapCause]:
        """The causes that were tested, the largest first."""
        tested = (cause for cause in self.causes if cause.share is not None)
        return sorted(tested, key=lambda cause: -(cause.share or 0.0))

    @property
    def unexplained(self) -> float:
        """The share of the gap that remains after all controls."""
        return 1 - sum(cause.share or 0.0 for cause in self.causes)

    def results(self) -> dict[str, object]:
        """Return the explanation as ``--json`` has it."""
        untested = [cause for cause in self.causes if cause.share is None]
        rows = [
            {
                "cause": cause.name,
                "share": cause.share,
                "control": cause.figure,
                "remedy": cause.remedy,
                "not_tested": cause.reason,
            }
            for cause in (*self.ranked, *untested)
        ]
        return {"causes": rows, "unexplained": self.unexplained}

    def part(self) -> ReportPart:
        """Return the table of shares, and a remedy for each large one."""
        rows = [
            (*TEXTS[c.name][:2], format_number(c.figure), _percent(c.share)) for c in self.causes
        ]
        rows.append(("unexplained", "", "", _percent(self.unexplained)))
        notes = [
            f"{_title(c)}, {_percent(c.share)} of the gap: {c.remedy}"
            for c in self.ranked
            if c.remedy
        ]
        if not notes:
            notes.append("No control closed much of the gap. Compare learning rates or strategies.")
        notes += [
            f"Not tested: {TEXTS[c.name][0]}, because {c.reason}." for c in self.causes if c.reason
        ]
        method = (
            "A control keeps the changes above it that helped, and causes that act together share "
            "its gain. Each control ran once: confirm a close result with another --seed."
        )
        fleet, pooled = format_number(self.fleet), format_number(self.pooled)
        title = f"Why the fleet's best model has {fleet}, not {pooled}"
        return ReportPart(
            (title, ("cause", "control", "its result", "share of the gap"), rows),
            tuple(notes),
            (method,),
        )


@working("Training a pooled model")
def pooled_figure(references: References, *, mixes: bool = True) -> float | None:
    """Train the pooled model in this process, and return its best headline if it finishes."""
    assert references.headline is not None, "a fleet has run"
    found = references.pooled(mixes=mixes)[POOLED]
    return None if found.stopped else summarise(found.best).metrics.get(references.headline.name)


def explain(run: FleetRun, pooled: float, references: References) -> GapExplanation:
    """Run the controls for a fleet that is behind the ``pooled`` value of its ``references``."""
    chain = _Chain(run, pooled)
    is_dense = run.scheduled.options().sync_policy().is_dense
    control = Control(is_lossless=True)
    compression = chain.remove(COMPRESSION, control, "the job does not compress" * is_dense)
    remedies = {name: texts[2] for name, texts in TEXTS.items()}
    if _stale_updates(run, chain.newest) <= LAG_UPDATES:
        remedies[COMPRESSION] = PASSING_LAG
    control = replace(chain.control, is_equal=True)
    is_equal = run.probe.settings.equal_hardware
    hardware = chain.remove(HARDWARE, control, "the vehicles are equal" * is_equal)
    pool = run.probe.pool()
    data, length = chain.lengthen(replace(chain.control, batches=pool.batches), pool.obstacle)
    norm = GapCause(name=BATCH_NORM, reason=pool.obstacle or "the control did not finish")
    if not run.probe.has_batch_norm:
        norm = replace(norm, reason="the model has no BatchNorm")
    elif run.batch_norm is not None and run.batch_norm.fixed_at is not None:
        norm = replace(norm, reason="the fleet has fixed them")
    elif not pool.obstacle and (figure := pooled_figure(references, mixes=False)) is not None:
        norm = GapCause(name=BATCH_NORM, figure=figure, share=1 - chain.closed(figure))
    steps = LENGTH_FACTOR * run.steps
    found = [
        replace(cause, remedy=remedies[cause.name].format(steps=steps))
        if (cause.share or 0.0) >= SHARE_MIN
        else cause
        for cause in (compression, *_divide(hardware, data, norm), length)
    ]
    return GapExplanation(run.figure, pooled, tuple(found))


def _stale_updates(run: FleetRun, lossless: Scale) -> float:
    """Return by how many updates of each vehicle a fleet lags behind a ``lossless`` one."""
    best = run.scale.best()
    at = next((at for at, value in lossless.curve if lossless.lead(value, best) >= 0), inf)
    return (1 - at / run.result.seconds) * run.result.updates / len(run.vehicles)


def _divide(
    hardware: GapCause, data: GapCause, norm: GapCause
) -> tuple[GapCause, GapCause, GapCause]:
    """Divide what equal hardware and even data have gained together among the three causes.

    Even data alone would gain all of it. The hardware therefore keeps its gain only in proportion
    to how much of the whole that is. BatchNorm gets as large a part of the rest as its harm to the
    pooled model is of the harm of unlike data to the fleet.
    """
    if data.share is None:
        return hardware, data, norm
    if not data.share:
        return hardware, data, norm if norm.share is None else replace(norm, share=0.0)
    rest = (hardware.share or 0.0) + data.share
    if hardware.share is not None:
        hardware = replace(hardware, share=hardware.share**2 / rest)
        rest -= hardware.share or 0.0
    if norm.share is not None:
        norm = replace(norm, share=rest * min(norm.share / data.share, 1.0))
    return hardware, replace(data, share=rest - (norm.share or 0.0)), norm


class _Chain:
    """Removes causes one after the other, and credits each with what its removal gains."""

    def __init__(self, run: FleetRun, pooled: float) -> None:
        self.control = Control()
        """The changes that have helped so far."""
        self.newest = run.scale
        """The curve of the last control that ran."""
        self._run, self._pooled = run, pooled
        self._closed, self._seconds = self.closed(run.scale.best()), run.planned_seconds

    def closed(self, figure: float) -> float:
        """Return the share of the gap that a value closes, which is at most 1."""
        lead, fleet = self._run.scale.lead, self._run.figure
        return min(lead(figure, fleet) / lead(self._pooled, fleet), 1.0)

    def remove(self, name: str, control: Control, obstacle: str) -> GapCause:
        found = obstacle or self._try(name, control)
        if isinstance(found, str):
            return GapCause(name=name, reason=found)
        if (cause := self._credit(name, found.best())).share:
            self.control = control
        return cause

    def lengthen(self, control: Control, obstacle: str) -> tuple[GapCause, GapCause]:
        """Test the data and the length in one run, whose first part has the trial's length."""
        found = self._try(DATA, replace(control, length=LENGTH_FACTOR, target=self._pooled))
        if isinstance(found, str):
            return GapCause(name=DATA, reason=found), GapCause(name=LENGTH, reason=found)
        data = GapCause(name=DATA, reason=obstacle)
        if control.batches is not None:
            data = self._credit(DATA, found.best(self._seconds))
        return data, self._credit(LENGTH, found.best())

    def _try(self, name: str, control: Control) -> Scale | str:
        run, label = self._run, f"Testing a cause: {TEXTS[name][0]}"
        try:
            found = run_fleet(run.probe, run.timing, label, control)
        except (TaskError, TrainError) as error:
            return f"the control failed ({error})"
        self._seconds = found.planned_seconds / control.length
        self.newest = found.scale
        return found.scale

    def _credit(self, name: str, figure: float) -> GapCause:
        before, self._closed = self._closed, max(self._closed, self.closed(figure))
        return GapCause(name=name, figure=figure, share=self._closed - before)


def _title(cause: GapCause) -> str:
    name = TEXTS[cause.name][0]
    return name[0].upper() + name[1:]


def _percent(share: float | None) -> str:
    return "–" if share is None else f"{round(100 * share)} %"
