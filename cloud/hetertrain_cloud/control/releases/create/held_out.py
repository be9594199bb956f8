"""Compares a version with the releases that it would replace, by stored held-out results.

Held-out data changes, so the evidence depends on when the two models were measured:

- In one round of a job, they have the same data.
- Otherwise, the data counts as *alike* if it has as many examples, no job has noticed a drift, and
  vehicles have measured both within a day.
- On any other data, drift can explain a greater error, unless it is gross and the earlier one.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal

from sqlalchemy import select

from hetertrain_cloud.control.db.declaration import declaration_of
from hetertrain_cloud.control.db.tables import Job, Node, Release
from hetertrain_cloud.control.jobs.groups import VALUES_MAX
from hetertrain_cloud.control.queries.job_results import JobResults, PrivateRecord
from hetertrain_cloud.control.releases.create.lineage import line_of
from hetertrain_cloud.control.releases.production_error import by_label
from hetertrain_cloud.control.releases.released_versions import in_use, releases_of, stands_for
from hetertrain_cloud.control.releases.releases import NewRelease, input_of, labels_for
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.decisions.divergence import FleetScore
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.store.records.comparison_record import COMPARISON_NOTE, Compared
from hetertrain_core.evaluation.comparison import (
    EXAMPLES_TOLERANCE,
    Gain,
    compare_figures,
    compare_results,
    gain_over,
    has_same_data,
    sound_nodes,
)
from hetertrain_core.evaluation.difference import TOLERANCE, Difference
from hetertrain_core.evaluation.evaluation import Headline, Result
from hetertrain_core.protocol.signals.units import is_respelt

Data = Literal["same", "alike", "later"]
Labels = Mapping[str, str]
TOLERANCES: dict[Data, float] = {"same": TOLERANCE, "alike": 1.25, "later": 3.0}
"""The multiple of the release's error that is never refused, by the data that it was found on."""
ALIKE_SECONDS = 86_400.0


@dataclass(frozen=True, slots=True)
class HeldOutContest:
    """How a version compares with one release, on the vehicles in which it would replace that."""

    release: Release
    data: Data = "same"
    fleet: Difference | None = None
    """It is None if the two have no comparable results."""
    groups: Mapping[str, Difference] = field(default_factory=dict)
    """By label. A single vehicle is no group, because it may have a broken sensor."""
    gain: Gain | None = None
    """The version's gain in one round, if these vehicles' own results of it are stored."""
    gain_apart: Gain | None = None
    """Its gain over another job's release, if the same nodes had as many examples for both."""
    takes_part: bool = True
    """Whether any of these vehicles evaluates the job's versions."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Measured:
    """What is stored of one model's headline metric."""

    values: tuple[float, ...]
    """The fleet's figure in each of its forms, or the ends of a private figure's interval."""
    source: str
    nodes: int
    examples: int
    at: float
    """When it was measured, as far as that is known, in seconds since 1970."""
    has_drifted: bool = False
    results: Mapping[str, Result] = field(default_factory=dict)
    compared: Compared | None = None
    """Its part in its job's newest comparison."""
    beside_best: tuple[int, float] | None = None
    """The best version that it lost to, with that version's score on the same data."""


def contests(
    stores: Stores,
    job: Job,
    headline: Headline,
    wanted: NewRelease,
    version: int,
    digest: str | None = None,
) -> Iterator[HeldOutContest]:
    """Compare a version with each release that it replaces, unless that has its ``digest``."""
    history = JobResults(stores, job)
    with stores.database.read() as transaction:
        labels = labels_for(transaction, wanted)
        replaced = in_use(line_of(transaction, wanted.model or job.name), labels)
        jobs = {
            each.name: owner
            for each in replaced
            if (owner := transaction.get(Job, each.job)) and each in releases_of(transaction, owner)
        }
        rows = transaction.execute(select(Node.name, Node.labels).where(Node.state == "active"))
        fleet = {name: own for name, own in rows if labels.items() <= own.items()}
    new = _stored(history, headline, version, digest)
    for release in replaced:
        nodes = {n: own for n, own in fleet.items() if release.labels.items() <= own.items()}
        if release.state == Phase.COMPLETE:  # Any other leaves its vehicles the one before.
            fleet = {n: own for n, own in fleet.items() if n not in nodes}
        owner = jobs.get(release.name)
        is_own = owner is not None and owner.name == job.name
        is_copy = stands_for(job, release)
        if digest == release.origin.digest or (is_copy and not version):
            continue
        if wanted.other_interface and not (is_own and _has_same_target(job, release)):
            continue  # Models with other inputs or outputs solve another problem.
        # A fleet's figure says nothing about a part of that fleet.
        is_whole = (labels | release.labels).items() <= job.specification["eligible_labels"].items()
        pair, found = _Pairing(release, headline, nodes, is_whole), None
        old = _of_release(stores, owner, headline, release)
        if new and is_own and old:
            found = pair.in_one_round(new, old, release.version)
        elif new and is_copy and (copy := _stored(history, headline, 0)):
            found = pair.in_one_round(new, copy, 0)
        if new and old:
            found = found or pair.apart(new, old)
        yield replace(
            found or HeldOutContest(release),
            gain_apart=pair.gain_apart(new, old) if new and old and not is_own else None,
            takes_part=not nodes.keys().isdisjoint(
                [*history.roster(), *(new.results if new else ())]
            ),
        )


def _has_same_target(job: Job, release: Release) -> bool:
    """Tell whether a job still predicts what its release does, as far as both declare that."""
    if not ((declared := declaration_of(job)) and (before := input_of(release))):
        return True
    new, old = declared.input.meaning, before.meaning
    is_same = all(new[key] == old[key] for key in ("target", "horizon_seconds"))
    return is_same and is_respelt(old["target_unit"], new["target_unit"])


@dataclass(frozen=True, slots=True)
class _Pairing:
    """Finds the results of a version and a release that can be compared."""

    release: Release
    headline: Headline
    nodes: Mapping[str, Labels]
    is_whole: bool

    def in_one_round(self, new: _Measured, old: _Measured, rival: int) -> HeldOutContest | None:
        """Compare two versions of one job on the same data; ``rival`` is the old one's number."""
        if new.compared and old.compared:
            first = new.compared.request, old.compared.request
            # The next round may have replaced a node's results, and then both or neither count.
            nodes = {
                node
                for node, ours, theirs in self._pairs(new, old)
                if ((ours.request or 0) > first[0]) == ((theirs.request or 0) > first[1])
                and min((ours.request or 0) - first[0], (theirs.request or 0) - first[1]) >= 0
                and (ours.failure or has_same_data(ours, theirs))
            }
            if found := self._on_nodes("same", new, old, nodes):
                return found
            if new.compared.score and old.compared.score:
                return self._of_values(
                    "same", new, new.compared.score.value, old.compared.score.value
                )
        if new.beside_best and new.beside_best[0] == rival and new.values:
            return self._of_values("same", new, new.values[0], new.beside_best[1])
        return None

    def apart(self, new: _Measured, old: _Measured) -> HeldOutContest | None:
        """Compare two models that were measured at different times."""
        if new.source != old.source:
            return None
        is_steady = not (new.has_drifted or old.has_drifted) and (
            new.source == "cloud" or abs(new.at - old.at) <= ALIKE_SECONDS
        )
        pairs = list(self._pairs(new, old))
        alike = {n for n, ours, theirs in pairs if ours.failure or has_same_data(ours, theirs)}
        if is_steady and (found := self._on_nodes("alike", new, old, alike)):
            return found
        is_earlier = new.at < old.at
        if is_earlier and (found := self._on_nodes("later", new, old, {n for n, *_ in pairs})):
            return found
        if new.results and old.results:
            return None  # Other vehicles have other data, so their figures rank no models.
        is_alike = is_steady and new.nodes == old.nodes
        is_alike &= abs(new.examples - old.examples) <= EXAMPLES_TOLERANCE * old.examples
        if not ((is_alike or is_earlier) and new.values and old.values):
            return None
        ours, theirs = (sorted(each.values, key=self.headline.score) for each in (new, old))
        return self._of_values("alike" if is_alike else "later", new, ours[-1], theirs[0])

    def gain_apart(self, new: _Measured, old: _Measured) -> Gain | None:
        """Return the gain of two models that the cloud, or the same vehicles, have measured."""
        if (new.source, new.examples) != (old.source, old.examples):
            return None
        ours, theirs = new.results, old.results
        if new.source == "cloud" and new.values and old.values:
            figures = ({self.headline.name: each.values[-1]} for each in (new, old))
            ours, theirs = ({"": Result(node="", metrics=each)} for each in figures)
        return gain_over(self.headline, ours, theirs) if ours.keys() == theirs.keys() else None

    def _pairs(self, new: _Measured, old: _Measured) -> Iterator[tuple[str, Result, Result]]:
        for node in self.nodes.keys() & new.results.keys() & old.results.keys():
            yield node, new.results[node], old.results[node]

    def _on_nodes(
        self, data: Data, new: _Measured, old: _Measured, nodes: set[str]
    ) -> HeldOutContest | None:
        answered = (len(self.nodes.keys() & each.results.keys()) for each in (new, old))
        # Two samples of a large fleet have few nodes in common, which are enough.
        if len(nodes) < min(3, *answered):
            return None
        ours, theirs = ({node: each.results[node] for node in nodes} for each in (new, old))

        def among(names: Iterable[str]) -> Difference:
            return compare_results(self.headline, {n: ours[n] for n in names}, theirs).difference()

        sound = sound_nodes(self.headline, ours, theirs)
        if (fleet := among(sound)).old is None and not fleet.failing:
            return None
        labels = by_label({node: node for node in sound}, self.nodes, len(sound) * VALUES_MAX)
        groups = {label: among(own) for label, own in labels.items() if 1 < len(own) < len(sound)}
        gain = gain_over(self.headline, ours, theirs) if data == "same" else None
        return HeldOutContest(self.release, data, fleet, groups, gain)

    def _of_values(
        self, data: Data, new: _Measured, ours: float, theirs: float
    ) -> HeldOutContest | None:
        if not self.is_whole and new.source != "cloud":
            return None
        nodes = 0 if new.source == "cloud" else max(new.nodes, 1)
        found = compare_figures(self.headline, ours, theirs, new.examples, nodes).difference()
        return HeldOutContest(self.release, data, found)


def _of_release(
    stores: Stores, owner: Job | None, headline: Headline, release: Release
) -> _Measured | None:
    """Return a release's newest results, or the figure that it was released with."""
    origin = release.origin
    if owner and (
        found := _stored(JobResults(stores, owner), headline, release.version, origin.digest)
    ):
        return found
    if not (origin.evaluation and (figure := origin.evaluation.figures.get(headline.name))):
        return None
    ends = figure.private and (figure.private.mean.low, figure.private.mean.high)
    return _Measured(
        values=ends or (figure.mean,),
        source=origin.evaluation.source,
        nodes=figure.nodes,
        examples=figure.examples,
        at=release.created_at.timestamp(),
    )


def _stored(
    history: JobResults, headline: Headline, version: int, digest: str | None = None
) -> _Measured | None:
    """Return a version's results, if they are complete and of the model with this digest."""
    record, row = history.evaluations([version]).get(version), history.row(version)
    if record is None or not record.is_complete or digest not in (None, record.digest):
        return None
    figure, comparison = record.summary.figures.get(headline.name), COMPARISON_NOTE.read(history)
    values: tuple[float, ...] = (
        (FleetScore.from_figure(figure).value, figure.mean) if figure else ()
    )
    if figure and isinstance(record, PrivateRecord):
        mean = record.estimates[headline.name].mean
        values = mean.low, mean.high
    results = history.results(version) if record.source == "nodes" else []
    compared, best = comparison.of(version) if comparison else None, history.best()
    # A best version that is older than this one was the best when this one was evaluated.
    has_lost = best is not None and best < version
    return _Measured(
        values=values,
        source=record.source,
        nodes=figure.nodes if figure else 0,
        examples=figure.examples if figure else 0,
        at=comparison.at if comparison and compared else float(row["at"]) if row else 0.0,
        has_drifted=bool(comparison and comparison.drifted_at),
        # A stored result without a request is of the node's own copy of a version.
        results={
            r.node: r for r in results if r.node not in record.left_out and r.request is not None
        },
        compared=compared,
        beside_best=(best or 0, record.rival) if has_lost and record.rival is not None else None,
    )
