"""The numbers of the learning method. ``algorithm`` has the formulas that read them.

Every state machine takes a ``Recipe``, and production passes ``RECIPE``. A node uses that of its
own software, except for the few numbers that the cloud sends. A job's options take precedence.

A journal names the recipe of each step. So a change to ``Weighing`` or ``ServerStep`` needs a new
``Recipe.name``, and an entry for the old one in ``upgrade.old_recipes``. A changed formula also
needs a field that selects the old one, as ``norm_rises_at_once`` and ``old_push`` do.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

HOUR, DAY = 3600.0, 86_400.0


@dataclass(frozen=True, slots=True)
class Schedule:
    """Who trains: all nodes continuously, or each in turns."""

    turn_steps: int = 8
    """The length of a short turn, in local steps. It can count in full without pulling the model to
    one node's data."""
    turn_steps_max: int = 120
    """A long turn has at most this many steps. With 0, every turn is short, and a node follows the
    versions during it, as up to 0.5.0."""
    turn_step_examples: float = 16
    """A node's examples repeat after one step for this many of them: two passes with batches of 32.
    A long turn lasts at least as long."""
    turn_fall_share: float = 0.4
    """From then on, it ends once its loss has fallen by this share. More steps would memorise the
    examples."""
    turn_fall_noises: float = 7.0
    """A fall by this many times the loss's noise ends it too, because a loss that is mostly a
    constant never falls by that share."""
    turn_fitted_share: float = 0.2
    """Short turns suffice if a node begins its long ones with less than this share of its first
    loss, and their extra steps have less than this share of that loss again."""
    turn_fitted_share_adam: float = 0.3
    """This replaces the second share for a node that shares Adam's second moment. Its steps shrink
    with its gradients, so the extra ones gain less."""
    turn_seconds_max: float = 120.0
    """A turn also ends after this much training, because the trip may be short."""
    outage_seconds: float = 60.0
    """A link that is down for up to this time is in a tunnel or restarts, and its fleet still
    counts as together. A vehicle without a link this long after its start takes a turn offline.
    A cell whose gateway is without the cloud for twice as long takes turns."""
    turn_interval_seconds: float = 4 * HOUR
    """A node's next turn is due after this time, even if no other node has had one."""
    turn_nodes: int = 10
    """On a plateau, a larger fleet takes only as many turns as this many nodes would."""
    fleet_seconds: float = 7 * DAY
    """A node belongs to the fleet for this long after it was last heard."""
    cohort_nodes: int = 64
    """This many nodes of a cell train at a time, which bounds the load on their aggregator.
    The whole fleet has this many turns at a time, and begins as many in ``turn_seconds_max``."""
    shift_updates: int = 32
    """After this many updates, a node makes room in the cohort for one that waits."""
    meeting_seconds: float = HOUR
    """A fleet that is usually apart must meet for this long to be together. A small fleet's trips
    overlap by chance, and one such meeting would cost more traffic than a month of turns."""
    pause_share: float = 0.25
    """On a plateau, the pause between a node's turns grows by this share of the plateau's age."""
    pause_seconds_min: float = 5.0
    """The first pause of a plateau has this length."""
    pause_seconds_max: float = 3 * DAY
    """The pauses of a plateau stop growing at this length."""
    watchful_seconds: float = 30 * DAY
    """For this long on a plateau, a node with new data keeps the usual interval between turns. A
    node that records always has new data, so it must back off later, or it would never rest."""

    @property
    def apart_days(self) -> int:
        """A fleet is usually apart if it has only taken turns for as long as it remembers nodes."""
        return round(self.fleet_seconds / DAY)


@dataclass(frozen=True, slots=True)
class Stopping:
    """When a job has stopped improving, and when it resumes (``pacing.progress``)."""

    gain: float = 0.01
    """A window improves if it beats the best held-out error, or else loss, by this share."""
    least_loss: float = 0.1
    """As the base of a threshold, a loss counts as at least this share of the job's first loss. A
    model that memorises its data lowers its loss by a constant factor for ever."""
    patience_windows: int = 2
    """A job has settled after this many windows without an improvement."""
    window_updates: int = 24
    """A window has at least this many updates of each node that trains continuously."""
    window_share: float = 0.25
    """A window has at least this share of all earlier updates, because later progress is slower."""
    worn_steps: int = 8
    """The fleet's data is worn after this many steps for each example."""
    worn_factor: float = 10
    """On worn data, an improvement must be this many times as large."""
    new_share: float = 0.25
    """A plateau ends when this share of most nodes' examples is new, or has been deleted."""
    rise: float = 0.25
    """A plateau ends when new data raises the fleet's loss by this share."""


@dataclass(frozen=True, slots=True)
class Sending:
    """When a node that trains continuously sends an update, and what it keeps meanwhile."""

    period_steps: int = 10
    """A period lasts this many of the median node's steps: about what the momentum of a local
    optimiser remembers."""
    period_seconds_min: float = 0.4
    """No period is shorter than this, however fast the steps and the links."""
    period_seconds_max: float = 120.0
    """No period is longer than this, however slow the steps."""
    growth_max: float = 1.3
    """The period grows by at most this factor with each version. So one slow step does not delay
    the next version for long, and the clipping threshold keeps up."""
    large_values: float = 5e6
    """A model with more values than this has proportionally more steps in a period: each update
    costs a node about a step's CPU time, and a megabyte of flash and traffic."""
    large_factor_max: float = 2.0
    """A large model has at most this many times the usual steps in a period."""
    values_per_second: float = 4e6
    """A period lasts at least the model's size over this, in seconds, so that an agent spends only
    about a tenth of it on one update and one version."""
    settle_periods: float = 0.6
    """Before its next update, a node trains for this share of a period on the version that holds
    its last one."""
    patience_seconds: float = 15.0
    """If that version does not come, the next update leaves after this time: a gateway that has
    lost its cloud still collects the work of cars that are about to park."""
    carried_periods: float = 1.5
    """Of what a node learns while it waits for that version, it keeps this many periods' worth.
    The rest is mostly drift towards its own data."""
    unsent_seconds_max: float = 300.0
    """Training pauses when this much of it waits for the link. A node that has no room for another
    unmerged update sends one after this time all the same."""
    late_damping: float = 0.5
    """A node keeps this share of a delta that was rejected for another reason than staleness."""
    loss_growth_max: float = 10.0
    """A node clamps values that would be refused only while its loss is within this many times its
    first. Beyond that, its training has diverged."""
    first_bound: float = 1.0
    """Such values are clamped to this bound until the fleet has a median norm. Until then, the
    server cannot clip, so one faulty node would decide."""


@dataclass(frozen=True, slots=True)
class Compression:
    """How many bytes an update or a version gets, and how much it leaves to error feedback."""

    budget_share: float = 0.5
    """Updates may take this share of a link's time, and so may versions."""
    least_bytes: float = 0.002
    """A slow link lengthens its period until an update can have this many bytes per parameter,
    which holds about a thousandth of the values."""
    periods_max: int = 4
    """A delayed update may use this many periods' budgets."""
    enough_bytes: float = 0.55
    """A message uses at most this many bytes per parameter. More would add a last per cent, which
    the next message brings anyway."""
    enough_bytes_min: int = 4096
    """A small model's message may use this many bytes, whatever that is per parameter."""
    tolerance_max: float = 0.4
    """A frequent update may leave out this share of its squared norm."""
    tolerance_seconds: float = 2.0
    """For messages that are further apart than this, the share falls with the root of the time."""
    tolerance_min: float = 0.05
    """A rare message may leave out this share of its squared norm."""
    version_tolerance_max: float = 0.2
    """A version may leave out at most this share: all nodes learn that part a second time, and the
    model overshoots."""


@dataclass(frozen=True, slots=True)
class Weighing:
    """What an update counts for: its examples, clipped by its norm and discounted by its lag."""

    lag_exponent: float = 0.25
    """The staleness discount of ``sap`` is (1 + lag) to the minus this power. It reaches nodes and
    the journal as ``WeightPolicy.lag_exponent``."""
    discount_max: float = 2.0
    """A fresh update counts at most this many times as much as one of the fleet's usual lag."""
    examples_cap_medians: float = 4
    """No node counts for more than this many times the fleet's median of examples."""
    norm_limit_medians: float = 3.0
    """A delta is scaled down to this many times the running median of norms (Sun et al. 2019, arXiv
    1911.07963). The limit ignores the steps that an update names, because nobody can check them."""
    share_updates: float = 4
    """Between two versions, a node may add this many updates of the largest norm. An honest node
    sends about once a period, and versions are at most three periods apart."""
    smoothing: float = 0.8
    """The running means of norm and discount keep this share of their value at each version."""
    norm_rises_at_once: bool = True
    """The median norm of a fleet that is together rises without smoothing. Updates grow with the
    period, and a smoothed threshold would clip most of them."""


@dataclass(frozen=True, slots=True)
class ServerStep:
    """How far the weighted mean moves the model, and the momentum that follows it. A *pass* is one
    update of each node. ``aggregation.momentum`` explains blocks, trust and the orthogonal push.
    """

    fleet_share: float = 0.5
    """Under ``sap``, updates of a smaller share of the fleet move the model proportionally less. It
    reaches nodes and the journal as ``WeightPolicy.fleet_share``."""
    newcomers_share: float = 0.2
    """A step belongs to the first pass if this share of the nodes heard so far is new in it."""
    part_share_min: float = 0.25
    """Values that only some nodes train are divided by at least this share of all nodes' examples,
    or those few nodes would throw them far."""
    turn_span: int = 16
    """The momentum of turns repeats each step once more, spread over about this many versions."""
    decay: float = 0.4
    """Momentum forgets this share of its velocity in one pass over the fleet."""
    fade_steps: int = 5
    """Momentum has its full strength from this many local steps per update. With fewer, it filters
    what a local optimiser's momentum has filtered already, and the model oscillates."""
    opposed: float = 0.25
    """A block's trust falls while the cosine of its delta and velocity is below minus this."""
    trust_min: float = 0.01
    """Trust never falls below this, and a weaker orthogonal push is skipped."""
    orthogonal_gain: float = 2.0
    """Each weak direction of a matrix is pushed by this many times its strongest one's velocity."""
    radius: float = 1 / 6
    """In one pass, the orthogonal push moves a block by at most this share of its norm."""
    young_passes: int = 20
    """The orthogonal push keeps its full strength for at least this many passes over the fleet."""
    young_steps_per_example: float = 0.125
    """After those passes and this many steps for each example it fades, or it would diverge."""

    def orthogonal_factor(self, rate: float, _stable_rank: float) -> float:
        """Return the factor on an orthogonal push at a ``rate`` from 0 to 1. Only the recipes of
        old journals read the velocity's stable rank.
        """
        return self.orthogonal_gain * rate

    @property
    def old_vector_drift(self) -> bool:
        """In the recipes of old journals, vectors beside batch statistics follow only the drift."""
        return False


@dataclass(frozen=True, slots=True)
class SecondMoment:
    """How nodes that train with Adam share one scale for their gradients (``moments``)."""

    seed_steps: int = 16
    """On a new version, a node measures its gradient and returns to the fleet's moment, if it has
    made this many steps since it last did. Doing so more often only costs bytes and CPU time."""
    prior_steps: int = 200
    """The fleet's moment weighs as much as this many of the node's own gradients."""
    warm_up: float = 0.7
    """Step k of a new optimiser is shortened by this share to the power of k. Without momentum to
    damp them, full steps would overshoot at a high learning rate."""
    step_gain: float = 1.5
    """Steps with the fleet's moment are this many times as long. That moment includes the
    differences between nodes, and lags behind a falling loss, so it would slow most nodes down."""
    slow_gain_max: float = 2.0
    """A node with fewer steps in a period than ``Sending.period_steps`` lengthens them by the root
    of that ratio, up to this factor. Its data would otherwise count for little."""
    step_rates_max: float = 5.0
    """A node raises a tensor's moment until its first step is at most this many learning rates, as
    a root mean square."""
    own_scale_factor: float = 1e5
    """A tensor keeps its own scale if its squared gradients exceed the fleet's by this factor, as
    with a sensor in the wrong unit. The first car in the frost must stay below it."""
    outlier_factor: float = 1000.0
    """The fleet's mean leaves out a tensor that exceeds the median by this factor. It starts again
    if most nodes' gradients fall that far at once."""
    pool_nodes: int = 16
    """The fleet's moment is a mean over this many nodes, which have reported last."""
    node_medians: float = 2.0
    """One node adds at most this many medians to that mean."""
    smoothing: float = 0.9
    """The running mean keeps this share of its value at each version with new summaries. A scale
    that followed the gradients at once would make a high learning rate oscillate."""
    peak_share: float = 0.01
    """The running mean has a floor at this share of its peak. Adam, too, remembers its early
    gradients, so that its steps shrink once the data is fitted."""
    peak_memory: float = 0.99
    """That floor keeps this share of its value at each version with new summaries."""
    steady_factor: float = 16.0
    """Squared gradients within this factor of each other are at the same level."""
    fitted_factor: float = 100.0
    """A node has fitted its data once its squared gradients are this far below its second moment.
    From then on, seeding has no gain and only raises that moment: summaries are too rare to catch
    the few large gradients that are left."""
    drift_octaves: float = 0.5
    """The cloud publishes the mean when its values have moved this far on average."""


@dataclass(frozen=True, slots=True)
class BatchNorm:
    """When a job fixes BatchNorm's statistics (``batch_norm``). A *ratio* is a squared distance
    between means, in units of the variance within a node, and averaged over a layer's channels.
    """

    usual_ratio: float = 0.03
    """A report that is closer than this to the version's running means is never unlike."""
    unlike_ratio: float = 0.06
    """A report is unlike the others if the variance between nodes exceeds this ratio."""
    young_versions: int = 32
    """Before this many versions, that threshold is higher in inverse proportion. The weights still
    change so quickly that equal nodes would seem to differ."""
    unlike_reports: int = 4
    """A decision needs this many unlike reports, of which one node supplies at most half."""
    reports_min: int = 12
    """A decision waits for this many reports, and in a larger fleet for as many nodes."""
    reports_max: int = 16
    """Only this many of the newest reports show whether nodes differ."""
    node_reports: int = 4
    """At most this many of them are from one node."""
    outlier_factor: float = 6.0
    """A channel's fixed statistics leave out a node whose squares are this many times the median
    node's."""
    fleet_nodes: int = 64
    """This many nodes, heard last, give the statistics and the share that cannot obey."""
    older_share: float = 0.1
    """Statistics are fixed only if that share is at most this."""
    older_share_max: float = 0.15
    """They are unfixed if it rises above this. Over weeks, such a mixed fleet learns less."""
    step_share: float = 0.01
    """With fixed statistics, one gradient of SGD moves the weights by at most this share of their
    norm, including what momentum adds later."""
    offset_ratio: float = 2.0
    """If the first layer's median channel is further than this from zero, the inputs are not
    centred, and the steps of the weights before it shrink in proportion."""


@dataclass(frozen=True, slots=True)
class Recipe:
    """One setting of the learning method."""

    name: str = "0.11"
    """What journals call it: the release that introduced its weights and its server step."""
    schedule: Schedule = Schedule()
    stopping: Stopping = Stopping()
    sending: Sending = Sending()
    compression: Compression = Compression()
    weighing: Weighing = Weighing()
    server_step: ServerStep = ServerStep()
    old_push: Callable[..., Any] | None = None
    """Replaces ``momentum.push`` in a recipe that only replays old journals. It returns the whole
    next state."""
    second_moment: SecondMoment = SecondMoment()
    old_turn_step: Callable[..., Any] | None = None
    """In a recipe for old journals, it replaces the whole step of a fleet that takes turns."""
    batch_norm: BatchNorm = BatchNorm()
    old_bounds: bool = False
    """In a recipe for old journals, late work is bounded only by its base version, nothing bounds
    the median norm, and a variance may become zero (``aggregation.bound``)."""
    old_batch_norm_turns: bool = False
    """In a recipe for old journals, the turns of a model with BatchNorm get no momentum
    unless its statistics are fixed."""
    old_ceiling: bool = False
    """In a recipe for old journals, a trained model's median norm never exceeds its ceiling."""
    old_lone_push: bool = False
    """In a recipe for old journals, a node that trains alone gets momentum too."""
    old_late_turns: bool = False
    """In a recipe for old journals, turns that repeat a correction count like any others."""
    old_fixing: bool = False
    """In a recipe for old journals, a trained model keeps a median norm above its ceiling when
    BatchNorm's statistics are fixed."""

    def vary(self, **parts: dict[str, float]) -> Recipe:
        """Return a recipe with other numbers, as in ``vary(schedule={"turn_steps": 32})``.

        Its name says what was changed, so that no other recipe replays its journal.

        Raises:
            AttributeError, TypeError: there is no such part, or no such number in it.
        """
        changed: dict[str, Any] = {p: replace(getattr(self, p), **parts[p]) for p in parts}
        told = (f"{p}.{key}={value}" for p in parts for key, value in parts[p].items())
        return replace(self, name=" ".join((self.name, *sorted(told))), **changed)


RECIPE = Recipe()
