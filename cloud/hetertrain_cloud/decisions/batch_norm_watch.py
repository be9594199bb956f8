"""Decides for a whole job whether BatchNorm's statistics are fixed, and checks those that are.

The journal holds each decision with its values, so a replay does not depend on this state. No
checkpoint holds it either, because a report describes one vehicle's data.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from math import inf
from typing import Literal
from zlib import crc32

from hetertrain_cloud.decisions.report_panel import Panel
from hetertrain_core.learning.batch_norm.evidence import (
    NODES_MIN,
    LayerSample,
    fleet_statistics,
    misfit,
    unlike_ratio,
)
from hetertrain_core.learning.batch_norm.layers import FIXED, Decision, Layer, is_fixed
from hetertrain_core.learning.batch_norm.reports import (
    WHILE_FIXED,
    LayerInputs,
    Report,
    decode_report,
    mean_ratio,
)
from hetertrain_core.learning.recipe import RECIPE, BatchNorm
from hetertrain_core.protocol.model import Checkpoint

Mode = Literal["auto", "on", "off"]
MEMORY_VERSIONS = 256
"""A node is forgotten after this many versions, so that a retired one prevents no decision."""
LAG_FACTOR = 4
"""A stale report, as from an offline gateway, was measured with other weights. Its threshold is
raised while the job has fewer versions than this many times its lag."""
DEFERRALS_MAX = 16
"""A decision waits for at most so many versions for other gateways' backlogs."""
TURNED_OFF = "fix_batch_norm is off"
_OLDER = (
    "{} of the last {} vehicles cannot train with fixed statistics: they run a loop of "
    "their own, or the layers are not PyTorch's BatchNorm"
)


@dataclass(frozen=True, slots=True)
class BatchNormStatus:
    """Whether a job's statistics are fixed, and why."""

    fixed_at: int | None = None
    """The version since which they are fixed; None if they are not."""
    reason: str = "too few batches have been measured"

    @property
    def text(self) -> str:
        """The status as a sentence for people, without a full stop."""
        state = "not fixed" if self.fixed_at is None else f"fixed since version {self.fixed_at}"
        return f"BatchNorm's statistics are {state}, because {self.reason}"


@dataclass(frozen=True, slots=True)
class StatisticsFit:
    """What the nodes' batches have shown about a job's fixed statistics."""

    checksum: int
    """Identifies the statistics, which a rollback may exchange."""
    misfit: str = ""
    """How they miss most nodes' data, without a full stop; empty: they fit."""
    num_nodes: int = 0
    """The size of the quorum that has confirmed them. They are not judged again until twice as many
    nodes report, because seasons and training move the inputs of a healthy job too."""


@dataclass(slots=True)
class BatchNormWatch:
    """The newest reports of one run's nodes."""

    layers: tuple[Layer, ...] = ()
    rules: BatchNorm = RECIPE.batch_norm
    mode: Mode = "off"
    status: BatchNormStatus = field(default_factory=BatchNormStatus)
    fit: StatisticsFit | None = None
    """None: the statistics are not fixed, or too few nodes have checked them."""
    has_unlike_classes: bool = False
    """Whether nodes take turns, and have main classes of their own. A batch's mean then subtracts
    that class from its examples. The aggregator keeps this up to date."""
    _panel: Panel[LayerInputs] = field(init=False)
    _reports: list[tuple[str, dict[str, LayerSample]]] = field(default_factory=list)
    """Each has a node, and its samples by layer."""
    _obeys: dict[str, tuple[int, bool]] = field(default_factory=dict)
    """The nodes that were heard last: at which version, and whether they obey fixed statistics."""
    _num_reports: int = 0
    _num_versions: int = 0
    _deferred: str = ""
    """The reason of a decision that waits for backlogs."""
    _num_deferrals: int = 0
    _has_news: bool = False
    _was_unfixed: bool = False
    """All nodes but one must then obey, or a fleet near the limit would change back and forth."""

    def __post_init__(self) -> None:
        self._panel = Panel(self.rules)

    def begin(
        self,
        mode: Mode,
        model: Checkpoint,
        before: BatchNormStatus | None = None,
        fit: StatisticsFit | None = None,
        *,
        off_reason: str = TURNED_OFF,
    ) -> None:
        """Follow a job's option from this ``model`` on; ``before`` and ``fit`` were last noted.
        The status gives ``off_reason`` if the mode is off, and the statistics are not fixed.
        """
        self.mode, self.fit = mode, None
        if not is_fixed(model.integers):
            self.status = BatchNormStatus(None, off_reason) if mode == "off" else BatchNormStatus()
            return
        # With the mode off, they stay fixed until the next version, and the status must say so.
        inherited = BatchNormStatus(
            model.version, "the job started from a model with fixed statistics"
        )
        self.status = inherited if before is None or before.fixed_at is None else before
        if fit is not None and fit.checksum == self._checksum(model):
            self.fit = fit

    def add(self, node: str, base_version: int, content: bytes, newest: Checkpoint) -> None:
        """Take ``Update.batch_norm`` of an update that is merged into the ``newest`` version."""
        if self.mode == "off" or not self.layers:
            return
        self._obeys.pop(node, None)
        self._obeys[node] = newest.version, bool(content)
        if len(self._obeys) > self.rules.fleet_nodes:
            del self._obeys[next(iter(self._obeys))]
        are_fixed = is_fixed(newest.integers)
        is_current = content.startswith(WHILE_FIXED) == are_fixed
        if not is_current or not (report := decode_report(content, self.layers)):
            return
        self._has_news = True
        if are_fixed:
            self._panel.add(node, {name: each for name, each in report.items() if each})
            return
        samples = self._samples(node, report, newest.version - base_version, newest)
        self._panel.add(node, {name: each.batches for name, each in samples.items()}, base_version)
        own = [index for index, (name, _) in enumerate(self._reports) if name == node]
        if len(own) >= self.rules.node_reports:
            del self._reports[own[0]]
        self._reports = [*self._reports, (node, samples)][-self.rules.reports_max :]
        self._num_reports += 1

    def _samples(
        self, node: str, report: Report, lag: int, newest: Checkpoint
    ) -> dict[str, LayerSample]:
        """Return a report's samples by layer."""
        rules, found, offset = self.rules, {}, 0.0
        for layer in (each for each in self.layers if each.name in report):
            running = _held(layer, newest)
            if batches := report[layer.name]:
                ratio = mean_ratio((running.mean - batches.mean) ** 2, batches.variance)
                offset = max(offset, ratio - batches.noise)
            found[layer.name] = batches or running
        youth = max(rules.young_versions, LAG_FACTOR * lag) / max(1, self._num_versions - lag)
        threshold = inf if offset < rules.usual_ratio else rules.unlike_ratio * max(1, youth)
        return {name: LayerSample(node, each, threshold) for name, each in found.items()}

    def decide(
        self,
        newest: Checkpoint,
        left_out: Collection[str] = (),
        *,
        fleet_size: int = 0,
        is_apart: bool = False,
    ) -> Decision | None:
        """Return what changes with the version after ``newest``, if anything. Call this once for
        each version. Nodes that are ``left_out`` do not count. ``fleet_size`` includes parked
        nodes. In a fleet that ``is_apart``, reports that share a base version are taken for a
        gateway's backlog.
        """
        self._num_versions += 1
        self._panel.drop(left_out)
        oldest, heard = newest.version - MEMORY_VERSIONS, self._obeys.items()
        obeys = [does for node, (at, does) in heard if at >= oldest and node not in left_out]
        older, rules = obeys.count(False), self.rules
        fleet_size = max(fleet_size, len(obeys))
        if is_fixed(newest.integers):
            # Just after a restart, few nodes are known.
            is_known = self._num_versions >= rules.young_versions
            if is_known and older > max(1, rules.older_share_max * len(obeys)):
                self._was_unfixed = True
                return self._change({}, BatchNormStatus(None, _OLDER.format(older, len(obeys))))
            if self.mode == "off":
                return self._change({}, BatchNormStatus(None, TURNED_OFF))
            self._check(newest, fleet_size)
            return None
        if self.mode == "off" or not obeys:
            return None
        if older > min(rules.older_share * len(obeys), 1 if self._was_unfixed else inf):
            self.status = BatchNormStatus(None, _OLDER.format(older, len(obeys)))
            return None
        may_defer = is_apart and self._num_deferrals < DEFERRALS_MAX
        return self._fix(newest.version + 1, fleet_size, left_out, may_defer=may_defer)

    def _fix(
        self, version: int, fleet_size: int, left_out: Collection[str], *, may_defer: bool
    ) -> Decision | None:
        """Return the statistics to fix in a ``version``, or note in the status why none are."""
        panel, has_news, self._has_news = self._panel, self._has_news, False
        quorum = panel.early_quorum(fleet_size)
        if self._num_reports < self.rules.reports_min:
            self.status = BatchNormStatus()
        elif not panel.is_ready(quorum):
            counts = f"{panel.num_nodes} of the {quorum} vehicles"
            self.status = BatchNormStatus(
                None, f"only {counts} that are needed have measured their batches"
            )
        elif reason := self._deferred or (has_news and self._reason(left_out)):
            if may_defer and panel.awaits_backlogs:
                self._deferred, self._num_deferrals = reason, self._num_deferrals + 1
                self.status = BatchNormStatus(
                    None, "most vehicles' reports are older than a gateway's"
                )
                return None
            found = {
                layer.name: [each.tolist() for each in fleet_statistics(nodes, self.rules)]
                for layer in self.layers
                if (nodes := panel.values_of(layer.name))
            }
            return self._change(found, BatchNormStatus(version, reason)) if found else None
        elif panel.num_nodes < NODES_MIN:
            too_few = 'a comparison needs three vehicles; fix_batch_norm = "on" does without one'
            self.status = BatchNormStatus(None, too_few)
        else:
            self.status = BatchNormStatus(None, "vehicles have not been found to differ")
        return None

    def _change(self, decision: Decision, status: BatchNormStatus) -> Decision:
        """Return a ``decision``, and forget all that was measured with the statistics before it."""
        self.status, self.fit, self._panel = status, None, Panel(self.rules)
        self._reports, self._num_reports = [], 0
        self._deferred, self._num_deferrals = "", 0
        return decision

    def _reason(self, left_out: Collection[str]) -> str:
        """Say why the statistics should be fixed; the text is empty if they should not.

        Faulty nodes may be that reason. They would spoil the running statistics, but not these.
        """
        if self.mode == "on":
            return "fix_batch_norm is on"
        if self.has_unlike_classes:
            return "vehicles differ: most have main classes of their own"
        reports, ratios = [each for node, each in self._reports if node not in left_out], []
        for name in (each.name for each in self.layers):
            samples = [each[name] for each in reports if name in each]
            if 2 * len(samples) >= len(reports):
                ratios.append((unlike_ratio(samples, self.rules), name))
        ratio, name = max(ratios, default=(0.0, ""))
        if not ratio:
            return ""
        return (
            f"vehicles differ: in layer {name!r}, the variance between them is {ratio:.2f} times "
            "that within one"
        )

    def _check(self, model: Checkpoint, fleet_size: int) -> None:
        """Judge a ``model``'s fixed statistics by the nodes' reports, if there are enough."""
        panel, has_news, self._has_news = self._panel, self._has_news, False
        is_confirmed = self.fit is not None and panel.num_nodes < 2 * self.fit.num_nodes
        if is_confirmed or not (has_news and panel.num_nodes >= NODES_MIN):
            return
        if not panel.is_ready(quorum := panel.quorum(fleet_size)):
            return
        for layer in self.layers:
            # A node sends no values for a layer whose statistics fit it.
            doubts, held = panel.values_of(layer.name), _held(layer, model)
            nodes = doubts + [held] * (panel.num_nodes - len(doubts))
            if doubts and (text := misfit(nodes, held, self.rules)):
                self.fit = StatisticsFit(self._checksum(model), f"in layer {layer.name!r}, {text}")
                return
        confirms = panel.num_nodes >= quorum
        self.fit = StatisticsFit(
            self._checksum(model), num_nodes=panel.num_nodes if confirms else 0
        )

    def _checksum(self, model: Checkpoint) -> int:
        fixed = (each for each in self.layers if model.integers[each.counter] == FIXED)
        return crc32(b"".join(model.vector[each.variance].tobytes() for each in fixed))


def _held(layer: Layer, model: Checkpoint) -> LayerInputs:
    """Return the statistics that a ``model`` has for a layer."""
    return LayerInputs(
        model.vector[layer.mean].astype(float), model.vector[layer.variance].astype(float)
    )
