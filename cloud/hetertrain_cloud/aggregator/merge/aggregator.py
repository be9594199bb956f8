"""The state machine of a version: accept updates, cut, synchronise. Runs in the cloud; the
simulator drives the same.

::

            updates in, or cut_seconds since the first            all or quorum flushed, or deadline
    OPEN ------------------------------------------> cut -> OPEN        ^
      |   sync_seconds since the last sync, or command                  |
      +------------------------------------------> SYNCING -------------+--> cut, key-frame -> OPEN

While SYNCING, updates are still accepted and nothing is cut: what arrives becomes part of the
sync's version. Nobody is waited for without a deadline. The machine does no IO: each step returns a
``Ready`` that says what to persist, then what to send, then when to wake it.

A machine first repeats its journal (``replay``), then gets the job's rules once (``begin``), and
then takes events (``handle``). What the schedule knows of the fleet comes with each event.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from math import inf
from statistics import fmean
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hetertrain_cloud.aggregator.merge.chain_shares import Chain, ChainShares
from hetertrain_cloud.aggregator.merge.class_pool import ClassPool
from hetertrain_cloud.aggregator.merge.moment_pool import MomentPool
from hetertrain_cloud.aggregator.merge.relayed import RelayedNumbers
from hetertrain_cloud.aggregator.merge.rules import REPLAY_RULES, JobRules
from hetertrain_cloud.decisions.batch_norm_watch import (
    BatchNormStatus,
    BatchNormWatch,
    StatisticsFit,
)
from hetertrain_cloud.store.new_version import NewVersion
from hetertrain_core import codec
from hetertrain_core.aggregation.collector import Collector
from hetertrain_core.aggregation.fleet_step import norm_of
from hetertrain_core.aggregation.gate import Seen, accept, duplicate, quarantine, reject
from hetertrain_core.aggregation.newest_work import NewestWork, Work
from hetertrain_core.aggregation.pacing.fleet_view import FleetView
from hetertrain_core.aggregation.pacing.period import UPDATES_PER_SECOND, Period, gather_seconds
from hetertrain_core.aggregation.pacing.progress import ProgressEvidence
from hetertrain_core.aggregation.pacing.turns import TrainingRules
from hetertrain_core.aggregation.partial_gate import believable, examine_partial
from hetertrain_core.aggregation.relay import bundle_slots, read_bundle
from hetertrain_core.aggregation.server_step import ServerOptimizer
from hetertrain_core.aggregation.statistics import FleetStatistics
from hetertrain_core.aggregation.update import (
    OPEN_GROUPS_MAX,
    Contribution,
    Partial,
    aggregate,
    contribution_weights,
    slots_for,
)
from hetertrain_core.base.errors import FormatError, FrameError, PayloadError
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.batch_norm.layers import Decision
from hetertrain_core.learning.layout import VARIANCE
from hetertrain_core.learning.policy import JobConfig, Statistics, SyncPolicy, WeightPolicy
from hetertrain_core.learning.recipe import Recipe
from hetertrain_core.learning.strategies import AUTO, State, StrategyConfig
from hetertrain_core.protocol.events import (
    AggregationRecord,
    Attendance,
    ConfigRecord,
    NodeGone,
    Record,
    SkipRecord,
    SyncOrdered,
    Tick,
    Waiting,
    waiting_for_updates,
)
from hetertrain_core.protocol.messages import (
    CELL_NODES_MAX,
    NO_UPDATE,
    Bundle,
    Content,
    Flushed,
    NodeState,
    PartialSums,
    Reason,
    Receipt,
    Sync,
    Update,
    UpdateOutcome,
    Verdict,
)
from hetertrain_core.protocol.model import Checkpoint, Model

FULL = "the open version is full"
DISCOUNTED_SHARE = 0.1
"""A backlog that counts for less than this share of a current one is reported as discarded."""
Event = Content | NodeState | NodeGone | Flushed | SyncOrdered | Tick


@dataclass(frozen=True, slots=True)
class Ready:
    """What the driver must do after one step, in this order."""

    persist: tuple[Record, ...] = ()
    """Durable, in this order, before the verdicts go out."""
    verdict: Verdict | None = None
    refused: tuple[Verdict, ...] = ()
    """On the updates of a bundle that were not merged: for people who watch, not for their nodes,
    which have had theirs.
    """
    sync: Sync | None = None
    """A synchronisation begins."""
    new_version: NewVersion | None = None
    pulls: tuple[str, ...] = ()
    """Nodes to ask for what they have."""
    wake_at: float | None = None
    """When to send a Tick; None: nothing is pending."""
    receipt: Receipt | None = None
    """Goes out at once, ahead of the disk and of the version that it names."""
    evidence: tuple[ProgressEvidence, ...] = ()
    """Of the updates that were merged."""
    copied: tuple[Verdict, ...] = ()
    """Notices for the operator about nodes that have used a number again."""


@dataclass(slots=True, kw_only=True)
class Aggregator(Collector):
    """The open version of one job and the rules of its cut."""

    checkpoint: Checkpoint
    optimizer: ServerOptimizer = field(default_factory=ServerOptimizer)
    fleet: FleetStatistics = field(default_factory=FleetStatistics)
    moments: MomentPool = field(default_factory=MomentPool)
    batch_norm: BatchNormWatch = field(default_factory=BatchNormWatch)
    classes: ClassPool = field(default_factory=ClassPool)
    last_sync: int = 0
    recipes: Mapping[str, Recipe] = field(default_factory=dict)
    """By name, the other recipes that a replay may meet."""
    open: Partial = field(default_factory=Partial)
    rules: JobRules = field(default=REPLAY_RULES, init=False)
    period: Period = field(default_factory=Period, init=False)
    _usual_weights: WeightPolicy | None = None
    """The job's weights for a fleet that trains together; None: the machine has not begun."""
    _work_view: FleetView = field(default_factory=FleetView)
    """The view that came with the newest content. The weights were chosen by it, so the cut follows
    it too, whatever heartbeats have changed since."""
    _own_recipe: str = field(init=False)
    """The name of the recipe that it was given. During a replay, ``recipe`` is the journal's."""
    _variances: NDArray[np.intp] = field(init=False)
    _refused: list[Verdict] = field(default_factory=list)
    _evidence: list[ProgressEvidence] = field(default_factory=list)
    _copied: list[Verdict] = field(default_factory=list)
    _relayed: RelayedNumbers = field(default_factory=RelayedNumbers)
    _chains: ChainShares = field(default_factory=ChainShares)
    _checks_relayed: bool = True
    """It is False only during the replay of an earlier release's journal."""
    _senders: set[str] = field(default_factory=set)
    _newest_at: float | None = None
    """When the newest version came out."""
    _cut_due_at: float | None = None
    """When the open one will be cut; None: it has no updates yet."""
    _synced_at: float = 0.0
    """When the interval to the next synchronisation began."""
    _sync_due_at: float | None = None
    _sync_closes_at: float | None = None

    def __post_init__(self) -> None:
        self.statistics.setdefault(self.checkpoint.version, Statistics())
        self.recipes = {**self.recipes, self.recipe.name: self.recipe}
        self._own_recipe = self.recipe.name
        no_variances = np.empty(0, np.intp)
        marks = self.optimizer.buffers
        self._variances = no_variances if marks is None else np.flatnonzero(marks == VARIANCE)

    def begin(
        self,
        rules: JobRules,
        status: BatchNormStatus | None = None,
        fit: StatisticsFit | None = None,
    ) -> None:
        """Follow the job's ``rules`` from now on. Call this once, after any replay and ``adopt``.

        Args:
            rules: the job's options.
            status: the ``batch_norm_status`` that was noted before a restart.
            fit: what was noted with it about the fixed statistics.
        """
        assert self._usual_weights is None, "a machine gets its rules once"
        self.rules, self._usual_weights = rules, self.weights
        self.period = Period(rules.timings, rules.tiers)
        if not rules.shares_moments:
            self.moments = self.moments.withdrawn(self.checkpoint.version + 1)
        if self.policy.awaits_merge:
            mode, reason = rules.fix_batch_norm, rules.off_reason
            self.batch_norm.begin(mode, self.checkpoint, status, fit, off_reason=reason)

    @property
    def offsets_classes(self) -> bool:
        """Whether the fleet pools its class shares."""
        return self.rules.offsets_classes and self.policy.awaits_merge

    @property
    def batch_norm_status(self) -> BatchNormStatus | None:
        """Whether BatchNorm's statistics are fixed; None without such layers, or without sap."""
        watch = self.batch_norm
        return watch.status if watch.layers and self.policy.awaits_merge else None

    @property
    def training_rules(self) -> TrainingRules:
        """How nodes and gateways must train for this machine to merge their turns."""
        return TrainingRules(
            follows_loss=self.policy.awaits_merge,
            offsets_classes=self.offsets_classes,
            pushes_batch_norm=self.batch_norm_status is not None,
            merges_chains=self.optimizer.config.name == AUTO,
        )

    def handle(self, event: Event, now: float, view: FleetView | None = None) -> Ready:
        """Take one event at time ``now`` (seconds of any monotonic clock). ``view`` says how the
        fleet stands; None: as at the last event.

        Raises:
            StrategyError: a cut failed. The model is intact; go on from the journal.
        """
        self.view = view or self.view
        self._gather_turns(now)
        persist: list[Record] = []
        verdict: Verdict | None = None
        receipt: Receipt | None = None
        match event:
            case Content():
                self._work_view = self.view
                if (config := self._adapt_weights(event)) is not None:
                    persist.append(config)
                verdict = self._accept(event)
                if verdict.outcome is UpdateOutcome.MERGED:
                    persist.append(event)
                    receipt = self._receipt(event.node, event.seq, is_open=True)
            case NodeState(node=node, awaits=int(seq)) if seq != NO_UPDATE:
                self._take_member(event)
                receipt = self._receipt(node, seq, is_open=(node, seq) in self.open.contributions)
            case NodeState() | NodeGone() | Flushed():
                self._take_member(event)
            case SyncOrdered():
                self._sync_due_at = now
            case Tick():
                pass
        refused, self._refused = tuple(self._refused), []
        sync = self._begin_sync(now) if self._sync_is_due(now) else None
        new_version = self._close(now)
        pulls: tuple[str, ...] = ()
        if new_version is not None:
            self._newest_at = now
        if new_version is not None and new_version.contributions:
            model = new_version.model
            terms = new_version.attendance, self.recipe.name, new_version.decision
            persist.append(AggregationRecord(model.version, model.sync, *terms, new_version.shares))
            pulls = self.laggards(self.checkpoint.version)
        wake_at, evidence, self._evidence = self._wake_at(), tuple(self._evidence), []
        records, copied, self._copied = tuple(persist), tuple(self._copied), []
        return Ready(
            records, verdict, refused, sync, new_version, pulls, wake_at, receipt, evidence, copied
        )

    def _receipt(self, node: str, seq: int, *, is_open: bool) -> Receipt:
        return Receipt(node=node, seq=seq, version=self.checkpoint.version + is_open)

    def _take_member(self, event: NodeState | NodeGone | Flushed) -> None:
        members = self.members
        members.handle(event)
        if not isinstance(event, Flushed):
            self.period.on_member(event)
        if not members.num_active and members.sync is None:
            self._sync_due_at = None

    def _gather_turns(self, now: float) -> None:
        """Begin or end to space the versions of overlapping turns; see ``gather_seconds``."""
        is_wanted = (
            self.view.is_apart and self.view.is_large and "cut_seconds" in self.rules.timings
        )
        if self.period.gathers_turns and not is_wanted and self._cut_due_at is not None:
            self._cut_due_at = now
        self.period.gathers_turns = is_wanted

    def _adapt_weights(self, content: Content) -> ConfigRecord | None:
        """Choose the weights for the next content; return the record of a change, if any."""
        if (weights := self._usual_weights) is None:
            return None
        if self.view.is_apart:
            crowd, fleet = self.members.crowd, len(self.fleet.samples)
            share = algorithm.turn_share(crowd, fleet, weights.fleet_share, self.recipe.schedule)
            weights = replace(
                weights, fleet_share=1.0 if share and self._is_backlog(content) else share
            )
        if weights == self.weights:
            return None
        return self.adopt(self.policy, weights, self.gate.run_id)

    def _is_backlog(self, content: Content) -> bool:
        """Tell whether a gateway brings more turns than were seen to run at once, and no chain.

        They have not built on each other, and every other offline cell corrects the same error. So
        they count with their share of the whole fleet.
        """
        if isinstance(content, PartialSums) and not content.is_chain:
            num_updates = len(content.contributions)
        else:
            num_updates = len(content.sizes) if isinstance(content, Bundle) else 1
        return num_updates > max(self.members.crowd, 2)

    def adopt(
        self,
        policy: SyncPolicy,
        weights: WeightPolicy,
        run_id: str,
        strategy: StrategyConfig | None = None,
    ) -> ConfigRecord | None:
        """Change the job's configuration; return what must be made durable first, if anything."""
        strategy = strategy or self.optimizer.config
        record = ConfigRecord(
            policy, weights, run_id, strategy, self._own_recipe, checks_relayed=True
        )
        if record == self._config_record:
            return None
        self._configure(record)
        return record

    def _configure(self, record: ConfigRecord) -> None:
        if (record.run_id, record.policy.parameters) != (self.gate.run_id, self.policy.parameters):
            self.moments = MomentPool(self.moments.plan, self.checkpoint.version + 1)
            self.classes = ClassPool(self.checkpoint.version + 1)
        self.policy, self.weights = record.policy, record.weights
        self.recipe = self._recipe_named(record.recipe)
        self._checks_relayed = record.checks_relayed
        self.optimizer.adopt(record.strategy)
        self.gate = replace(self.gate, max_lag=record.policy.max_lag, run_id=record.run_id)

    def _recipe_named(self, name: str) -> Recipe:
        if name not in self.recipes:
            raise FormatError.of("the job's journal", f"the learning recipe {name!r}")
        return self.recipes[name]

    @property
    def _config_record(self) -> ConfigRecord:
        run_id, strategy = self.gate.run_id, self.optimizer.config
        return ConfigRecord(
            self.policy, self.weights, run_id, strategy, self.recipe.name, self._checks_relayed
        )

    @property
    def paced_policy(self) -> SyncPolicy:
        """The policy with the timings that are in effect. Turns have no period."""
        return self.policy if self._work_view.is_apart else self.period.applied_to(self.policy)

    def model(self, sync: int | None = None) -> Model:
        """Return the newest version as nodes are to have it."""
        policy = self.paced_policy
        senders = min(self.members.num_active, len(self.members.active))
        if self.rules.adapts_pace and senders > UPDATES_PER_SECOND * (policy.pace_seconds or inf):
            policy = replace(policy, pace_seconds=senders / UPDATES_PER_SECOND)
        config = JobConfig(
            layout=self.gate.layout,
            run_id=self.gate.run_id,
            policy=policy,
            weights=self.weights,
            statistics=dict(self.statistics),
            num_nodes=self.members.num_active,
        )
        moments = self.moments.message(config)
        classes = self.classes.message(config) if self.offsets_classes else None
        return Model(self.checkpoint, config, sync, moments=moments, classes=classes)

    def replay(self, record: Record) -> NewVersion | None:
        """Repeat a persisted record after a restart; sums and versions come out identical.

        A cut returns its version, for drivers that keep a history; it was announced before.

        Raises:
            FormatError: the record names a recipe that this software does not have.
        """
        match record:
            case Content():
                self._accept(record)
                self._refused.clear()  # They were reported when the bundle arrived.
                self._evidence.clear()
                self._copied.clear()
                return None
            case ConfigRecord():
                self._configure(record)
                return None
            case SkipRecord(version):
                self._skip_to(version)
                return None
            case AggregationRecord(version, sync, attendance, name, decision, shares):
                recipe = self._recipe_named(name)
                new_version = self._aggregate(sync, attendance, recipe, decision, shares)
                assert self.checkpoint.version == version, "the journal repeats what happened"
                self.last_sync = max(self.last_sync, sync or 0)
                return new_version

    def _skip_to(self, version: int) -> None:
        """Have the same model under a later number, and as much known of the fleet."""
        known = self.statistics[self.checkpoint.version]
        self._chains.skip(self.checkpoint.version, version)
        self.checkpoint = replace(self.checkpoint, version=version)
        oldest = version - self.policy.max_lag
        self.statistics = {v: s for v, s in self.statistics.items() if v >= oldest}
        self.statistics[version] = known
        self.fleet.skip_to(version)

    def _accept(self, content: Content) -> Verdict:
        base_version = 0
        try:
            match content:
                case Update():
                    verdict, base_version = self._accept_update(content), content.base_version
                case PartialSums():
                    verdict = self._accept_partial(content)
                    base_version = max((base for base, _ in content.groups), default=0)
                case Bundle():
                    verdict = self._accept_bundle(content)
                    base_version = max(content.statistics, default=0)
                case _:
                    raise FrameError("content", f"{type(content).__name__} is nothing to merge")
        except FrameError as error:
            verdict = quarantine(content, Reason.CONTENT, str(error))
        if verdict.outcome is UpdateOutcome.MERGED:
            self._note_work(Work(content.node, content.run_id, base_version, content.seq))
            self._relayed.confirm(content.node, content.seq)
            self._senders.add(content.node)
        self.note(content, verdict, base_version)
        return verdict

    def _note_work(self, work: Work) -> None:
        """Note merged work, before its number enters ``seen``."""
        if self.newest_work.goes_back(work) and (work.node, work.seq) in self.seen:
            self._copied.append(work.notice(UpdateOutcome.MERGED))
        self.newest_work.add(work)

    def _frees_number(self, work: Work, saved_on: int | None) -> bool:
        """Tell whether work counts although its number is taken; see ``Update.saved_on``."""
        if not self._checks_relayed or (work.node, work.seq) not in self.seen:
            return False
        oldest = work if saved_on is None else min(work, work._replace(base_version=saved_on))
        is_new = self.newest_work.precedes(oldest)
        if not is_new and self.newest_work.goes_back(work):
            self._copied.append(work.notice(UpdateOutcome.DUPLICATE))
        return is_new

    def _is_disputed(self, sender: str, work: Update | Contribution) -> bool:
        """Tell whether an update's number is taken, but only a fingerprint can show by what."""
        key, is_recent = (work.node, work.seq), work.base_version in self.statistics
        return is_recent and self._relayed.doubts(sender, *key) and key in self.seen

    def _seen_for(self, sender: str, update: Update) -> Seen:
        """Return the numbers that count against an update: none, if other work took its own."""
        if self._frees_number(Work.of(update, update.run_id), update.saved_on):
            return Seen()
        if self._is_disputed(sender, update):
            with suppress(PayloadError):  # The gate refuses it.
                norm = codec.parse(update.payload, self.gate.size).norm()
                if self._relayed.has_merged(sender, update, norm):
                    return self.seen
            return Seen()
        return self.seen

    def _is_known(self, sums: PartialSums, item: Contribution, saved_on: int | None) -> bool:
        if self._frees_number(Work.of(item, sums.run_id), saved_on):
            return False
        if self._is_disputed(sums.node, item):
            return self._relayed.has_merged(sums.node, item, item.norm)
        return (item.node, item.seq) in self.seen

    def _add(self, update: Update, delta: codec.Decoded, usual: Statistics) -> Contribution:
        key = update.node, update.seq
        self.open.vacate((key,))
        self.open.add(update, delta, usual, self.recipe)
        self._pool(update, update.moments)
        self.batch_norm.add(update.node, update.base_version, update.batch_norm, self.checkpoint)
        self.classes.add(update.node, update.base_version, update.classes)
        if update.progress is not None:
            self._evidence.append(
                ProgressEvidence(update.node, update.steps, update.examples, *update.progress)
            )
        return self.open.contributions[key]

    def _pool(self, work: Update | Contribution, summary: bytes) -> None:
        if self.rules.shares_moments:
            self.moments.add(work.node, work.base_version, summary, self.recipe.second_moment)

    def _accept_update(self, update: Update) -> Verdict:
        delta = self.admit(update, self.checkpoint.version, self._seen_for(update.node, update))
        if isinstance(delta, Verdict):
            return delta
        if not self.open.has_room(slots_for(delta.peak())):
            return reject(update, Reason.FULL, FULL)
        self._add(update, delta, self.statistics[update.base_version])
        return accept(update)

    def _refuse_relayed(
        self, content: Content, slots: int, caps: Mapping[int, int], works: Iterable[Work]
    ) -> Verdict | None:
        """Return the verdict on a gateway's batch that cannot enter the open version now.

        Args:
            content: the batch.
            slots: the room that it takes in the sums.
            caps: the caps of examples of its groups, by base version.
            works: its updates. A new one under a taken number shows a reflashed gateway.
        """
        key = content.node, content.seq
        is_taken = key in self.seen and not self._relayed.doubts(content.node, *key)
        are_new = ((w.node, w.seq) not in self.seen or self.newest_work.precedes(w) for w in works)
        if is_taken and not any(are_new):
            return duplicate(content)
        if content.run_id != self.gate.run_id:
            detail = f"bases {content.run_id} are not of this run, {self.gate.run_id}"
            return reject(content, Reason.RUN_ID, detail)
        num_groups = len(self.open.groups.keys() | caps.keys()) + len(self.open.moves)
        is_full = num_groups > max(OPEN_GROUPS_MAX, self.policy.max_lag + 2)
        if is_full or not self.open.has_room(slots):
            return reject(content, Reason.FULL, FULL)
        for base, group in self.open.groups.items():
            cap = group.examples_cap
            if base not in self.statistics and cap != caps.get(base, cap):
                # What was usual at a forgotten version is what gateways claim, and two differ. A
                # group has one cap, so the second one waits for the next version.
                detail = f"another gateway's work on base {base} was weighed differently"
                return reject(content, Reason.PARTIAL, detail, base)
        return None

    def _refuse_left_out(self, content: Content, keys: Sequence[tuple[str, int]]) -> Verdict | None:
        """Have a gateway drop the updates of nodes that do not count, and send the others again:
        gateways of every release do that with ``known`` ones. So the journal has none of them.

        A chain's later updates partly undo those before, and would overshoot without them. It is
        therefore cut before its first such update, or dropped if its order is not known.
        """
        own = known = [key for key in keys if key[0] in self.view.left_out]
        if not own:
            return None
        if isinstance(content, PartialSums) and content.is_chain:
            known = list(keys[keys.index(own[0]) :] if content.is_ordered else keys)
        lost = f"{len(known)} of {len(keys)} updates are discarded"
        why = "are from, or may have built on," if len(known) > len(own) else "are from"
        names = ", ".join(sorted({node for node, _ in own}))
        detail = f"{lost}, because they {why} excluded or revoked nodes: {names}"
        return replace(reject(content, Reason.LEFT_OUT, detail), known=tuple(sorted(known)))

    def _admit_nodes(self, content: Content, nodes: Collection[str]) -> Verdict | None:
        """Let a gateway speak for these nodes, or have it keep their work for the next version.

        This is the last check: what it notes must be in the journal.
        """
        if not self._checks_relayed:
            return None
        if not self._relayed.has_room(content.node, nodes):
            detail = f"a gateway counts for at most {CELL_NODES_MAX:,} nodes in a version"
            if len(nodes) > CELL_NODES_MAX:
                detail += f", and this batch has {len(nodes):,}: upgrade or revoke the gateway"
            return reject(content, Reason.FULL, detail, limit=CELL_NODES_MAX)
        self._relayed.name(content.node, sorted(nodes), self.seen)
        return None

    def _accept_bundle(self, bundle: Bundle) -> Verdict:
        """Examine each update as if its node had sent it here. The gateway has admitted it in time,
        and held its node to its share, so none is too late or too much; one that was merged before
        is passed over.
        """
        updates = read_bundle(bundle)
        claimed = {v: believable(s, self.statistics) for v, s in bundle.statistics.items()}
        statistics = claimed | self.statistics
        bases = {update.base_version for update in updates} & statistics.keys()
        caps = {base: statistics[base].examples_cap for base in bases}
        slots = bundle_slots(updates, statistics, self.gate.size)
        works = (Work.of(update, update.run_id) for update in updates)
        refusal = self._refuse_relayed(bundle, slots, caps, works)
        refusal = refusal or self._refuse_left_out(bundle, [(u.node, u.seq) for u in updates])
        refusal = refusal or self._admit_nodes(bundle, {update.node for update in updates})
        if refusal is not None:
            return refusal
        gate = replace(self.gate, max_lag=self.checkpoint.version)
        for update in updates:
            seen = self._seen_for(bundle.node, update)
            delta = gate.examine(update, self.checkpoint.version, statistics, seen)
            verdict = delta if isinstance(delta, Verdict) else accept(update)
            if not isinstance(delta, Verdict):
                item = self._add(update, delta, statistics[update.base_version])
                self._relayed.add(bundle.node, (item,))
                self._note_work(Work.of(item, bundle.run_id))
            elif verdict.is_refusal:
                self._refused.append(verdict)
            self.seen.note(verdict)
        return accept(bundle)

    def _accept_partial(self, sums: PartialSums) -> Verdict:
        works = sorted(Work(n, sums.run_id, base, seq) for n, seq, base, *_ in sums.contributions)
        refusal = self._refuse_relayed(sums, len(works), dict(sums.groups), works)
        if refusal is not None:
            return refusal
        version = self.checkpoint.version
        partial = examine_partial(sums, self.gate, version, self.statistics, self.recipe)
        if isinstance(partial, Verdict):
            return partial
        if (refusal := self._refuse_left_out(sums, list(partial.contributions))) is not None:
            return refusal
        items, saved_on = partial.contributions, {each[:2]: each[2] for each in sums.saved_on}
        known = sorted(key for key in items if self._is_known(sums, items[key], saved_on.get(key)))
        if known:
            refusal = reject(sums, Reason.KNOWN, "contributions were merged before")
            return replace(refusal, known=tuple(known))
        if not self.open.has_room(partial.slots):
            return reject(sums, Reason.FULL, FULL)
        if (refusal := self._admit_nodes(sums, partial.nodes())) is not None:
            return refusal
        self.open.vacate(items)
        self.open.absorb(partial)
        self._relayed.add(sums.node, items.values())
        for work in works:
            self._note_work(work)
        for key in items:
            self.seen.add(key)
        self._read_reports(sums, items)
        return accept(sums)

    def _read_reports(
        self, sums: PartialSums, items: Mapping[tuple[str, int], Contribution]
    ) -> None:
        """Take what the merged ``items`` of a partial say beside their deltas."""
        for node, seq, summary in sums.moments[-self.recipe.second_moment.pool_nodes :]:
            if (node, seq) in items:
                self._pool(items[node, seq], summary)
        reports = sums.batch_norm or [(*key, b"") for key in items]
        for node, seq, report in reports[-self.recipe.batch_norm.fleet_nodes :]:
            if (node, seq) in items:
                self.batch_norm.add(node, items[node, seq].base_version, report, self.checkpoint)
        for node, seq, shares in sums.classes[-self.recipe.batch_norm.fleet_nodes :]:
            if (node, seq) in items:
                self.classes.add(node, items[node, seq].base_version, shares)
        for node, seq, loss, news in sums.progress[: len(items)]:
            if (item := items.get((node, seq))) is not None:
                self._evidence.append(ProgressEvidence(node, item.steps, item.examples, loss, news))

    def _sync_is_due(self, now: float) -> bool:
        if self.members.sync is not None:
            return False
        if self._sync_due_at is None and self.members.num_active and self.policy.sync_seconds:
            self._schedule_sync(now)
        return self._sync_due_at is not None and now >= self._sync_due_at

    def _schedule_sync(self, since: float) -> None:
        seconds = self.paced_policy.sync_seconds
        # Nodes in turns would only sit a synchronisation out, and its whole model would end the
        # chain of differences by which parked nodes catch up.
        if seconds and self.members.num_active and not self.view.is_apart:
            self._synced_at, self._sync_due_at = since, since + seconds

    def _begin_sync(self, now: float) -> Sync:
        self.last_sync += 1
        self.members.begin_sync(self.last_sync)
        self._sync_due_at = None
        seconds = self.paced_policy.sync_deadline_seconds
        self._sync_closes_at = now + seconds
        return Sync(sync=self.last_sync, deadline_seconds=seconds)

    def _close(self, now: float) -> NewVersion | None:
        """Cut if it is time; end the synchronisation if it is over."""
        if self.members.sync is not None:
            assert self._sync_closes_at is not None, "every sync has a deadline"
            is_over = self.members.share_flushed() >= self.policy.sync_quorum
            if not is_over and now < self._sync_closes_at:
                return None
            sync = self.members.sync
            self.members.end_sync()
            self._sync_closes_at = None
            self._schedule_sync(now)
            if self.open.contributions:
                return self._aggregate_now(sync, now)
            return NewVersion(self.model(sync), ())
        if not self.open.contributions:
            return None
        self._cut_due_at = self._next_aggregation_at(now)
        return self._aggregate_now(None, now) if now >= self._cut_due_at else None

    def _aggregate_now(self, sync: int | None, now: float) -> NewVersion:
        """Choose the period that the next version announces, and make that version."""
        interval = 0.0 if self._newest_at is None else now - self._newest_at
        self.period.advance(self.policy, self.gate.size, interval, self.recipe)
        if self._sync_due_at is not None:
            self._schedule_sync(self._synced_at)
        decision = self._decide_batch_norm()
        chains = list(map(self._chain_of, sorted(self.open.moves)))
        shares = self._chains.divide(chains, self.checkpoint.version)
        num = sum(c.updates for c in chains if shares[c.gateway] < DISCOUNTED_SHARE * c.fleet_share)
        num += self._num_late_discounted()
        made = self._aggregate(sync, self._attendance(), self.recipe, decision, shares)
        return replace(made, num_discounted=num)

    def _decide_batch_norm(self) -> Decision | None:
        """Publish the next version's class shares, and return what it changes about BatchNorm."""
        watch, view = self.batch_norm, self._work_view
        self.classes.publish(self.checkpoint.version + 1, view.size, view.left_out)
        offsets = self.offsets_classes and view.is_apart
        watch.has_unlike_classes = offsets and self.classes.has_unlike_nodes
        return watch.decide(
            self.checkpoint, view.left_out, fleet_size=view.size, is_apart=view.is_apart
        )

    def _num_late_discounted(self) -> int:
        """Count the updates in gateways' late sums of turns that the cut will almost cancel."""
        if not (self._work_view.is_apart and self._relayed.cells()):
            return 0
        version, groups = self.checkpoint.version, self.open.groups
        terms = self.statistics[version], self.recipe
        return sum(
            len(items)
            for base, items in self.open.grouped().items()
            if base < version
            and groups[base].shortening(items, *terms, version - base) < DISCOUNTED_SHARE
        )

    def _chain_of(self, gateway: str) -> Chain:
        items, usual = self.open.chained[gateway], self.statistics[self.checkpoint.version]
        length = min(norm_of(self.open.moves[gateway]), len(items) * usual.norm_limit)
        base_version = max(item.base_version for item in items)
        usual_share = usual.norm_median / length if length else 1.0
        return Chain(gateway, base_version, len(items), self._fleet_share(gateway), usual_share)

    def _fleet_share(self, gateway: str) -> float:
        """Return a cell's share of the fleet's examples, as far as the recent updates show it."""
        cells, cap = self._relayed.cells(), self.statistics[self.checkpoint.version].examples_cap
        masses = {node: mass for node, (mass, _) in self.fleet.mass(cap).nodes.items()}
        masses |= {item.node: min(item.examples, cap) for item in self.open.in_order()}
        own = fmean(masses[node] for node in sorted(cells[gateway]))
        return min(1.0, self.view.share_of(gateway, cells) * own / fmean(masses.values()))

    def _next_aggregation_at(self, now: float) -> float:
        """Return when the open version, which has updates, will be cut if no more come."""
        num_nodes, due_at = self.open.num_nodes, self._cut_due_at
        if self.period.gathers_turns and self.members.num_active and self._newest_at is not None:
            return max(now, self._newest_at + gather_seconds(self.policy))
        if due_at is None:
            # What a replay brought back waits from now on.
            due_at = now + self.paced_policy.cut_seconds
        if num_nodes >= self.members.num_active:
            return now
        if num_nodes < self.nodes_for_cut:
            return due_at
        seconds = 0.0 if self._newest_at is None else now - self._newest_at
        return min(due_at, now + self.policy.cut_gather * seconds)

    def _attendance(self) -> Attendance | None:
        if not self.policy.awaits_merge:
            return None
        steps = self.fleet.median_steps(self.open)
        return Attendance(self.members.num_active, self._work_view.is_apart, steps=steps)

    def _aggregate(
        self,
        sync: int | None,
        attendance: Attendance | None,
        recipe: Recipe,
        decision: Decision | None,
        shares: Mapping[str, float],
    ) -> NewVersion:
        """Make the next version of all that is open; ``sync`` is the synchronisation that ends."""
        closed, version = self.open, self.checkpoint.version
        counted = contribution_weights(
            closed,
            self.weights,
            self.statistics,
            version,
            mean_discount=self.fleet.mean_discount,
            max_lag=self.policy.max_lag,
            recipe=recipe,
        )
        usual = self.statistics[version]
        terms = self.fleet.terms(closed, self.weights, usual.examples_cap, attendance, recipe)
        self.optimizer.measures_agreement = self.fleet.ceiling > 0
        self.checkpoint = aggregate(
            self.checkpoint,
            closed,
            terms.weights,
            mean_discount=self.fleet.mean_discount,
            max_lag=self.policy.max_lag,
            fleet_mass=terms.fleet_mass,
            variances=self._variances,
            optimizer=self.optimizer,
            phase=terms.phase,
            recipe=recipe,
            layers=self.batch_norm.layers,
            decision=decision,
            shares=shares,
            usual=usual,
            frees_sums=True,
        )
        self._chains.note(version + 1, shares)
        if decision and self.fleet.ceiling and not recipe.old_fixing:
            # The statistics made up most of each norm. Parameters must not inherit their room.
            usual = replace(usual, norm_median=min(usual.norm_median, self.fleet.ceiling))
        self.statistics[version + 1] = self.fleet.learn(
            closed,
            self.weights,
            usual,
            version,
            self.policy.max_lag,
            attendance,
            recipe,
            self.optimizer.agreement,
        )
        self.statistics.pop(version - self.policy.max_lag, None)
        self.moments.publish(version + 1, self._work_view.left_out, recipe.second_moment)
        self.open = Partial()
        self.norm_budget.renew()
        cells = self._relayed.cells()
        self._relayed.begin_version(self.statistics)
        senders, self._senders = frozenset(self._senders), set()
        self._cut_due_at = None
        contributions = tuple(closed.in_order())
        made = self.model(sync), contributions, counted, attendance
        return NewVersion(*made, senders, decision, shares, cells)

    def _wake_at(self) -> float | None:
        if self._sync_closes_at is not None:
            return self._sync_closes_at
        times = (self._sync_due_at, self._cut_due_at)
        return min((time for time in times if time is not None), default=None)

    def seconds_to_sync(self, now: float) -> float | None:
        """Return the time until the next synchronisation, or until the running one must end."""
        at = self._sync_due_at if self._sync_closes_at is None else self._sync_closes_at
        return None if at is None else max(0.0, at - now)

    def seconds_to_aggregation(self, now: float) -> float | None:
        """Return the time until the open version is cut if no more updates come; None: it has none
        yet, or a synchronisation ends it.
        """
        if self._cut_due_at is None or self.members.sync is not None:
            return None
        return max(0.0, self._cut_due_at - now)

    @property
    def nodes_for_cut(self) -> int:
        """How many nodes' updates cut the open version at once."""
        return self.policy.nodes_for_cut(self.members.num_active)

    def waiting_for(self) -> Waiting:
        """Say what the machine waits for, for people and programs."""
        if self.members.sync is not None:
            names = ", ".join(self.members.unflushed()) or "nobody"
            return Waiting("flush", f"updates from {names} for sync {self.members.sync}")
        if not self.members.num_active:
            return Waiting("members", "no active node is connected")
        have = self.open.num_nodes
        return waiting_for_updates(self.nodes_for_cut, have)

    def snapshot(self) -> dict[str, Any]:
        """Return the state beside the model at a cut, as plain data for its metadata."""
        assert not self.open.contributions, "a snapshot is taken right after a cut"
        return {
            "statistics": {
                str(v): [s.examples_cap, s.norm_median] for v, s in self.statistics.items()
            },
            "mean_discount": self.fleet.mean_discount,
            "ceiling": self.fleet.ceiling,
            "samples": self.fleet.to_plain(),
            "seen": self.seen.to_plain(),
            "refused": dict(self.seen.refused),
            "newest_work": self.newest_work.to_plain(),
            "relayed": self._relayed.to_plain(),
            "chains": self._chains.to_plain(),
            "moments": self.moments.to_plain(),
            "classes": self.classes.to_plain(),
            "last_sync": self.last_sync,
            "config": asdict(self._config_record),
        }

    def inherit(self, state: State, ceiling: float) -> None:
        """Go on after a rollback with the optimiser's ``state`` at the older version, and with the
        ``FleetStatistics.ceiling`` of the run before.
        """
        self.optimizer.state, self.fleet.ceiling = state, ceiling

    def restore(self, snapshot: Mapping[str, Any], state: State | None = None) -> None:
        """Take back what ``snapshot`` returned beside this machine's checkpoint, and the
        optimiser's ``state`` at that moment, if one was stored.
        """
        if state is not None:
            self.optimizer.state = state
        self.statistics = {int(v): Statistics(*s) for v, s in snapshot["statistics"].items()}
        self.fleet = FleetStatistics.from_plain(
            snapshot["samples"], float(snapshot["mean_discount"]), snapshot.get("ceiling", 0.0)
        )
        self.seen = Seen.from_plain(snapshot["seen"])
        self.seen.refused = dict(snapshot["refused"])
        if "newest_work" in snapshot:
            self.newest_work = NewestWork.from_plain(snapshot["newest_work"])
        else:
            run_id, version = self.gate.run_id, self.checkpoint.version
            self.newest_work = NewestWork.up_to(run_id, version, self.seen)
        if "relayed" in snapshot:
            self._relayed = RelayedNumbers.from_plain(snapshot["relayed"])
        self._chains = ChainShares.from_plain(snapshot.get("chains", {}))
        if "moments" in snapshot:
            self.moments.restore(snapshot["moments"])
        self.classes = ClassPool.from_plain(snapshot.get("classes", {}))
        self.last_sync = int(snapshot["last_sync"])
