"""Each learning rule, how it is switched off, and the case in which it must pay."""

from contextlib import ExitStack, contextmanager
from math import inf
from typing import NamedTuple

from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_cloud.aggregator.merge.chain_shares import ChainShares
from hetertrain_cloud.decisions.batch_norm_watch import BatchNormWatch
from hetertrain_cloud.decisions.report_panel import Panel
from hetertrain_core.aggregation import bound, fleet_step, momentum, update
from hetertrain_core.aggregation.moment_share import MomentShare
from hetertrain_core.aggregation.pacing.turns import Turns
from hetertrain_core.aggregation.statistics import FleetStatistics
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.batch_norm import evidence
from hetertrain_edge.updates.local_merge import LocalMerge
from hetertrain_vehicle.trainer.classes import cross_entropy
from hetertrain_vehicle.trainer.classes.offset import ClassOffset
from hetertrain_vehicle.trainer.optimizer.second_moment import SharedMoment
from hetertrain_vehicle.worker.ballot import Ballot
from hetertrain_vehicle.worker.large_values import LargeValues
from tests.support.simulation.rules.switches import edit, numbers


class Rule(NamedTuple):
    name: str
    case: str
    """A key of ``cases.CASES``."""
    figure: str
    """A key of ``cases.FIGURES``."""
    switches: list

    @contextmanager
    def switched_off(self):
        with ExitStack() as stack:
            for switch in self.switches:
                stack.enter_context(switch())
            yield


def _rule(name, case, figure, *switches):
    return Rule(name, case, figure, list(switches))


def _moment(**values):
    return numbers("second_moment", **values)


def _step(**values):
    return numbers("server_step", **values)


def _schedule(**values):
    return numbers("schedule", **values)


_TURNS_PUSH = "push_orthogonally(moved, own, rate, rate, rules)"
RULES = {
    "Adam's second moment": [
        _rule("nodes share the fleet's moment", "climates, long", "error", _moment(pool_nodes=1)),
        _rule("steps with it have a gain", "gru, short", "error", _moment(step_gain=1.0)),
        _rule(
            "a slow node has a further gain",
            "attention, slow_mixed",
            "error",
            _moment(slow_gain_max=1.0),
        ),
        _rule(
            "the fleet's moment is a running mean",
            "wide with Adam",
            "error",
            _moment(smoothing=0.0),
        ),
        _rule(
            "a seeded optimiser warms up", "wide with Adam, turns", "course", _moment(warm_up=0.0)
        ),
        _rule(
            "its first moment is corrected",
            "attention, turns",
            "error",
            edit(SharedMoment._start, "steps < rules.prior_steps", "False"),
        ),
        _rule(
            "the running mean has a floor", "few examples, turns", "error", _moment(peak_share=0.0)
        ),
        _rule(
            "a fitted node keeps its own moment, and reports its recent mean",
            "few examples",
            "error",
            _moment(fitted_factor=inf),
            edit(SharedMoment._start, "recent > rules.steady_factor * level", "False"),
        ),
        _rule(
            "no costly summary is sent for version 0",
            "wide adapters",
            "error",
            edit(MomentShare.pop_own, "self.is_initial and is_costly", "False"),
        ),
    ],
    "BatchNorm": [
        _rule(
            "unlike cars get fixed statistics",
            "loads",
            "error",
            numbers("batch_norm", unlike_ratio=inf),
        ),
        _rule(
            "so do cars with main classes of their own",
            "faint main classes, turns",
            "error",
            edit(BatchNormWatch._reason, "if self.has_unlike_classes", "if False"),
        ),
        _rule(
            "the statistics include the variance between nodes",
            "constant loads",
            "course",
            edit(evidence._Pool.of, "variances + (means - mean) ** 2", "variances"),
        ),
        _rule(
            "they leave out nodes far from the median",
            "stuck sensors",
            "error",
            numbers("batch_norm", outlier_factor=1e30),
        ),
        _rule(
            "that limit is wider among few nodes",
            "close loads",
            "error",
            edit(evidence._Pool.of, "+ margin", ""),
        ),
        _rule(
            "they wait for a third of the fleet",
            "stuck sensors first",
            "error",
            edit(Panel.is_ready, "missing <= 0", "True"),
        ),
        _rule(
            "the threshold for unlike cars is higher at first",
            "equal cars, round trip of 2 s",
            "error",
            edit(BatchNormWatch._samples, "max(1, youth)", "1"),
        ),
        _rule(
            "fixed statistics bound the steps of SGD",
            "deep loads",
            "error",
            numbers("batch_norm", step_share=inf),
        ),
        _rule(
            "they shrink the first weights' steps on inputs far from zero",
            "offset loads",
            "error",
            numbers("batch_norm", offset_ratio=inf),
        ),
    ],
    "The server step of a fleet that is mostly online": [
        _rule(
            "a matrix has momentum",
            "attention, short",
            "error",
            edit(momentum.push, "* agreement - gain", "* agreement * (len(own) == 1) - gain"),
        ),
        _rule(
            "a vector has momentum",
            "wide, fast",
            "error",
            edit(momentum.push, "* agreement - gain", "* agreement * (len(own) > 1) - gain"),
        ),
        _rule(
            "a block's trust falls while nodes undo its push",
            "offset, gateways",
            "course",
            edit(momentum.push, "fade * trust[index]", "fade"),
        ),
        _rule(
            "momentum fades with few steps",
            "deep, two steps an update",
            "error",
            _step(fade_steps=1.001),
        ),
        _rule(
            "a first pass is plain",
            "offset, gateways",
            "course",
            edit(momentum.push, "if cut.is_first_pass", "if False"),
        ),
        _rule(
            "a matrix has an orthogonal push", "deep, short", "error", _step(orthogonal_gain=0.0)
        ),
        _rule("the block's norm bounds that push", "deep, short", "error", _step(radius=1e30)),
        _rule("that push fades with age", "deep, 200 passes", "error", _step(young_passes=inf)),
        _rule(
            "it lasts longer on more examples",
            "wide, 200 passes",
            "error",
            _step(young_steps_per_example=0.0),
        ),
        _rule(
            "it skips models with batch statistics",
            "batch_norm, short",
            "error",
            edit(momentum.push, "elif bears_noise", "elif len(own) > 1"),
        ),
        _rule(
            "a node that trains alone gets no push",
            "deep, one node",
            "error",
            edit(FleetStatistics._is_alone, "== 1", "== 0"),
        ),
        _rule(
            "the median norm rises at once",
            "deep, slow_mixed",
            "error",
            numbers("weighing", norm_rises_at_once=False),
        ),
    ],
    "Sending": [
        _rule(
            "a first update's large values are clamped to 1",
            "targets in a wrong unit",
            "error",
            edit(LargeValues.clamp, "self.rules.first_bound", "bound"),
        ),
        _rule(
            "the period grows slowly",
            "deep, slow_mixed",
            "error",
            numbers("sending", growth_max=inf),
        ),
        _rule(
            "a large model has a longer period",
            "narrow ResNet-18 as a large model",
            "megabytes",
            numbers("sending", large_factor_max=1.0),
        ),
        _rule(
            "a node trains on the version with its last update",
            "driving, round trip of 1 s",
            "error",
            numbers("sending", settle_periods=0.0),
        ),
        _rule(
            "progress during a long delay is damped",
            "driving, round trip of 10 s",
            "error",
            numbers("sending", carried_periods=inf),
        ),
        _rule(
            "a delayed update has a larger budget",
            "attention, slow links",
            "error",
            numbers("compression", periods_max=1),
        ),
        _rule(
            "versions have a tighter tolerance",
            "404 kB",
            "course",
            numbers("compression", version_tolerance_max=inf),
        ),
        _rule(
            "rare messages are more precise",
            "404 kB, turns",
            "error",
            numbers("compression", tolerance_seconds=1e30),
        ),
    ],
    "Turns": [
        _rule("turns are long", "deep, turns", "error", _schedule(turn_steps_max=0)),
        _rule(
            "they last until the loss has fallen",
            "few frames, turns",
            "error",
            edit(algorithm.long_turn_steps, "learning_steps(losses, rules)", "0"),
        ),
        _rule(
            "the loss does not lengthen them while the job improves slowly",
            "few rows, turns",
            "steps",
            edit(algorithm.lacks_steps, "not is_slow and ", ""),
        ),
        _rule(
            "nor does it lengthen them in a very large fleet",
            "few frames, 700 cars",
            "steps",
            edit(algorithm.lacks_steps, "fleet <=", "0 <="),
        ),
        _rule(
            "they last until the examples have repeated",
            "driving, turns",
            "error",
            _schedule(turn_step_examples=inf),
        ),
        _rule(
            "cars that fit their data vote for short turns",
            "driving, 20 days of turns",
            "steps",
            edit(Ballot.wants_short_turns, "return ", "return False and "),
        ),
        _rule(
            "with Adam, that vote needs a smaller gain",
            "driving, 20 days of turns",
            "steps",
            edit(algorithm.has_fitted_at_once, "if shares_moments", "if False"),
        ),
        _rule(
            "a classifier's logits get the class offset",
            "main classes, turns",
            "error",
            edit(ClassOffset.follow, "command.offsets_classes", "False"),
        ),
        _rule(
            "a fifth of its gradient stays plain",
            "roads, turns",
            "error",
            edit(cross_entropy._offset_gradient, "PLAIN_SHARE", "0.0"),
        ),
        _rule(
            "turns have momentum",
            "images, 50 cars",
            "error",
            edit(
                fleet_step.fleet_step,
                "weights, delta, state, blocks, recipe.server_step",
                "weights, delta, state, (), recipe.server_step",
            ),
        ),
        _rule(
            "it has an orthogonal push",
            "images, 50 cars",
            "course",
            edit(momentum.push_turns, _TURNS_PUSH, "0.0"),
        ),
        _rule(
            "it fades as the turns add up",
            "images, 300 cars",
            "error",
            _step(young_passes=inf),
        ),
        _rule(
            "a small fleet's turns count in full",
            "images, 10 cars",
            "course",
            edit(algorithm.turn_share, "min(fleet / rules.turn_nodes, 2)", "2"),
        ),
    ],
    "Offline gateways and faulty work": [
        _rule(
            "a chain has momentum, whose span shrinks with the cell's share",
            "images, three depots",
            "error",
            edit(algorithm.chain_span, "return ", "return 0 * "),
        ),
        _rule(
            "a chain ends with its average",
            "climates, one depot",
            "error",
            edit(LocalMerge.add, "(1 + decay) / (len(self.contributions) + decay)", "1"),
        ),
        _rule(
            "a clipped update counts less in that average",
            "wrong unit, offline depots",
            "error",
            edit(LocalMerge.add, "trust * ", ""),
        ),
        _rule(
            "a chain gets what is left of its correction",
            "one depot beside direct cars",
            "error",
            edit(ChainShares._share, "chain.fleet_share, left,", "chain.fleet_share,"),
        ),
        _rule(
            "late work is bounded by the newest median",
            "scaled updates in a backlog",
            "worst",
            edit(update.aggregate, "behind > 0", "False"),
        ),
        _rule(
            "a backlog of turns counts with its share of the fleet",
            "depots without local versions",
            "backlog",
            edit(Aggregator._is_backlog, "return num_updates >", "return 0 >"),
        ),
        _rule(
            "turns that repeat a correction count for less",
            "one depot without local versions",
            "backlog",
            edit(update.aggregate, "if has_turns", "if False"),
        ),
        _rule(
            "a run's first threshold is the model's norm",
            "scaled updates from the start",
            "error",
            edit(bound.first_statistics, "not (0 < norm < inf and policy.awaits_merge)", "True"),
        ),
        _rule(
            "a trained model's is a small share of it, and rises slowly",
            "scaled updates, pretrained",
            "worst",
            edit(bound.first_statistics, "TRAINED_SHARE\n", "1.0\n"),
            edit(FleetStatistics.at_start, "start is Start.TRAINED", "False"),
        ),
        _rule(
            "that ceiling yields while most nodes move one way",
            "pretrained model after a shift",
            "course",
            edit(algorithm.trained_median_max, "return max(", "return ceiling or max("),
        ),
        _rule(
            "it returns when statistics are fixed",
            "stuck sensors, pretrained",
            "worst",
            edit(Aggregator._aggregate, "if decision and", "if False and"),
        ),
        _rule(
            "an offline depot's turns come in ever rarer rounds",
            "buses in an offline depot",
            "steps",
            edit(Turns._due, "self.is_cut_off and is_gathered", "False"),
        ),
    ],
    "Plateaus": [
        _rule("windows grow", "wide, one node", "error", numbers("stopping", window_share=0.0)),
        _rule(
            "the threshold has a floor",
            "memorised examples",
            "steps",
            numbers("stopping", least_loss=0.0),
        ),
        _rule(
            "worn data has a higher threshold",
            "few rows, one node",
            "steps",
            numbers("stopping", worn_steps=inf),
        ),
    ],
}
ALL = [rule for rules in RULES.values() for rule in rules]
