"""The messages and bytes a second that each of a fleet's connections needs from its broker.

The figures follow from the constants that pace a plain job with default options. They are means
over several periods, for updates and versions that fill their byte budgets. The manual's tables and
``hetertrain broker check`` both use this module, and tests compare it with simulated fleets.
"""

from dataclasses import dataclass, replace
from math import ceil

from hetertrain_core.aggregation.pacing import period
from hetertrain_core.aggregation.pacing.turns import QUIET_SECONDS
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.policy import SyncPolicy
from hetertrain_core.learning.recipe import DAY, RECIPE
from hetertrain_core.learning.tiers import TIERS, Tier
from hetertrain_core.link.uplink.heartbeat import PACED_SECONDS_MAX, PACED_STEPS_MAX
from hetertrain_core.link.uplink.uplink import HEARTBEAT_SECONDS
from hetertrain_core.protocol.traffic import FLOAT_BYTES
from hetertrain_core.protocol.transfer import FRAME_BYTES_MAX, chunk_bytes_for

DOWNLOAD_SECONDS = 1200.0
"""A vehicle should download a release within this time, which is one trip."""
# This package cannot import the services that define the next four. A test compares them.
VEHICLE_TIER, GATEWAY_TIER = "t2", "t4"
AGGREGATOR_STATUS_SECONDS, GATEWAY_STATUS_SECONDS = 0.5, 1.0
_POLICY = SyncPolicy()


@dataclass(frozen=True, slots=True)
class Rate:
    """Messages and bytes a second, in one direction of one connection."""

    messages: float = 0.0
    bytes: float = 0.0

    def __add__(self, other: Rate) -> Rate:
        return Rate(self.messages + other.messages, self.bytes + other.bytes)

    def __mul__(self, factor: float) -> Rate:
        return Rate(self.messages * factor, self.bytes * factor)

    def __str__(self) -> str:
        count = _rounded(self.messages)
        noun = "message" if count == "1" else "messages"
        return f"{count} {noun}, {size_text(self.bytes)}"


@dataclass(frozen=True, slots=True)
class Demand:
    """What one connection publishes, and what the broker delivers to it."""

    sends: Rate
    receives: Rate

    def __add__(self, other: Demand) -> Demand:
        return Demand(self.sends + other.sends, self.receives + other.receives)


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetLoad:
    """One job's fleet at its busiest hour."""

    vehicles: int
    online: int
    """How many of the vehicles are connected at the same time."""
    model_bytes: int
    """The size of the trained parameters as float32."""
    step_seconds: float = period.FIRST_SECONDS / RECIPE.sending.period_steps
    gateways: int = 0
    """How many gateways share the vehicles evenly."""
    tier: Tier = TIERS[VEHICLE_TIER]
    """The tier of the vehicles' links."""
    pace_seconds: float | None = None
    """The job option of this name, with adaptive pacing; None: the period follows the steps."""

    @property
    def num_values(self) -> int:
        """The number of trained parameters."""
        return ceil(self.model_bytes / FLOAT_BYTES)

    @property
    def is_together(self) -> bool:
        """Whether enough vehicles are connected to train continuously, instead of in turns."""
        return algorithm.are_together(self.online, self.vehicles)

    @property
    def cell_online(self) -> int:
        """How many vehicles are connected to one gateway, or to the aggregator if there is none."""
        return ceil(self.online / max(self.gateways, 1))

    @property
    def cell_training(self) -> int:
        """How many of ``cell_online`` train at the same time."""
        rules = RECIPE.schedule
        if self.is_together:
            return min(self.cell_online, rules.cohort_nodes)
        in_turn = self.online * rules.turn_seconds_max / DOWNLOAD_SECONDS  # Each trip has a turn.
        return max(1, ceil(min(in_turn, rules.cohort_nodes) / max(self.gateways, 1)))

    @property
    def cell_downloading(self) -> int:
        """How many of ``cell_online`` fetch a release at once, so that all have it within a day."""
        daily = ceil(self.vehicles / max(self.gateways, 1) * DOWNLOAD_SECONDS / DAY)
        return min(self.cell_online, max(RECIPE.schedule.cohort_nodes, daily))

    @property
    def period_seconds(self) -> float:
        """The time between a vehicle's updates, once ``pacing.period`` has settled."""
        size, rules, sending = self.num_values, RECIPE.compression, RECIPE.sending
        wanted = algorithm.wanted_period(self.step_seconds, size, None, sending)
        airtime = self.tier.seconds_for(round(rules.enough_bytes * size)) / rules.budget_share
        busy = self.cell_training / period.UPDATES_PER_SECOND
        least = max(sending.period_seconds_min, airtime, busy)
        least = period.FIRST_SECONDS if self.gateways else min(least, period.FIRST_SECONDS)
        pace = self.pace_seconds or max(least, min(wanted, sending.period_seconds_max))
        policy = replace(_POLICY, pace_seconds=max(pace, self.step_seconds))
        return policy.period_seconds(self.tier.rate_bits_per_second, size)


def demands(fleet: FleetLoad, packet_bytes_max: int | None = None) -> dict[str, Demand]:
    """Return what one connection of each kind needs, by the kind's name.

    Args:
        fleet: the fleet, all of which uses one broker.
        packet_bytes_max: the broker's Maximum Packet Size, to which chunks shrink.
    """
    link = _Link(fleet, fleet.tier, packet_bytes_max)
    seconds, training, online = fleet.period_seconds, fleet.cell_training, fleet.cell_online
    # Each synchronisation asks for one further update. Its interval grows with an adaptive period.
    stretch = 1.0 if fleet.pace_seconds else max(1.0, seconds / period.FIRST_SECONDS)
    syncs = 1 / (stretch * (_POLICY.sync_seconds or seconds))
    updates = 1 / seconds + syncs
    cuts = updates * min(training * max(fleet.gateways, 1), 1 / _POLICY.cut_fraction)
    beat_seconds = min(seconds / 2, PACED_STEPS_MAX * fleet.step_seconds / 2, PACED_SECONDS_MAX)
    beat = _small(1 / max(HEARTBEAT_SECONDS, beat_seconds))
    beats = beat * training + _small((online - training) / QUIET_SECONDS)
    update, versions = link.deltas(updates), link.deltas(cuts) + _small(syncs)
    answers = _small(2 * updates)  # Each update gets a verdict and a receipt.

    # A vehicle that joins the cohort or begins a turn first catches up with the model.
    shift_seconds = seconds * (RECIPE.schedule.shift_updates if fleet.is_together else 1)
    is_rotating = online > training or not fleet.is_together
    catch_up = link.downloads(is_rotating / shift_seconds)
    beats += _small(2 * training * is_rotating / shift_seconds)  # It reports its start and end.
    release = link.downloads(1 / DOWNLOAD_SECONDS)
    admitted = algorithm.turns_per_second(0.0, False, RECIPE.schedule) / max(fleet.gateways, 1)
    senders = training if fleet.is_together else min(training, ceil(admitted * seconds))
    cell = Demand(versions + answers * senders, update * senders + beats)
    cell += _serving(link.downloads(is_rotating / shift_seconds * senders / training), training)
    status = _small(1 / AGGREGATOR_STATUS_SECONDS)
    found = {"vehicle": Demand(update + beat, versions + answers) + catch_up + release}
    if not fleet.gateways:
        return found | {
            "aggregator": cell + Demand(status, Rate()),
            "file server": _serving(release, fleet.cell_downloading),
            "control plane": Demand(_small(online / DOWNLOAD_SECONDS), beats + status),
        }

    north, count = _Link(fleet, TIERS[GATEWAY_TIER], packet_bytes_max), fleet.gateways
    batches = updates * min(training, 1 / _POLICY.cut_fraction)
    partials = north.transfers(batches, update.bytes * senders / batches)
    own_beat, own_status = _small(1 / HEARTBEAT_SECONDS), _small(1 / GATEWAY_STATUS_SECONDS)
    versions, answers = north.deltas(cuts) + _small(syncs), _small(2 * batches)
    cached = north.downloads(1 / DOWNLOAD_SECONDS)
    heard = (beats + own_beat + own_status) * count + status
    return found | {
        "gateway, to its vehicles": cell + _serving(release, fleet.cell_downloading),
        "gateway, to the cloud": Demand(partials + own_beat + own_status, versions + answers)
        + cached,
        "aggregator": Demand(versions + answers * count + status, (partials + own_beat) * count),
        "file server": _serving(cached, count),
        "control plane": Demand(_small(fleet.online / DOWNLOAD_SECONDS), heard),
    }


def size_text(num_bytes: float) -> str:
    """Format a number of bytes in kB or MB, with two significant digits."""
    unit, name = (1e6, "MB") if num_bytes >= 1e6 else (1e3, "kB")
    return f"{_rounded(num_bytes / unit)} {name}"


def _rounded(value: float) -> str:
    return f"{float(f'{value:.2g}'):,.12g}"


def _small(per_second: float) -> Rate:
    """Return the rate of messages without a payload, such as heartbeats and verdicts."""
    return Rate(per_second, per_second * FRAME_BYTES_MAX)


def _serving(client: Demand, count: int) -> Demand:
    """Return the demand of the connection that answers ``count`` such clients."""
    return Demand(client.receives * count, client.sends * count)


@dataclass(frozen=True, slots=True)
class _Link:
    """Converts transfers of the fleet's model into rates on a link of one tier."""

    fleet: FleetLoad
    tier: Tier
    packet_bytes_max: int | None

    def transfers(self, per_second: float, num_bytes: float) -> Rate:
        """Return the rate of contents of this size, each with its announcement."""
        chunks = ceil(num_bytes / chunk_bytes_for(self.tier.chunk_bytes, self.packet_bytes_max))
        return _small(per_second * (1 + chunks)) + Rate(0.0, per_second * num_bytes)

    def deltas(self, per_second: float) -> Rate:
        """Return the rate of updates or versions that fill their budgets."""
        policy = replace(_POLICY, pace_seconds=1 / per_second)
        budget = policy.budget_bytes(self.tier, self.fleet.num_values, 1 / per_second)
        assert budget is not None, "the default policy compresses"
        return self.transfers(min(per_second, 1 / self.tier.seconds_for(budget)), budget)

    def downloads(self, per_second: float) -> Demand:
        """Return a node's demand for whole models, in the time that versions leave."""
        airtime = self.tier.seconds_for(self.fleet.model_bytes)
        per_second = min(per_second, (1 - RECIPE.compression.budget_share) / airtime)
        chunks = self.transfers(per_second, self.fleet.model_bytes)
        return Demand(_small(per_second + chunks.messages / self.tier.window_chunks), chunks)
