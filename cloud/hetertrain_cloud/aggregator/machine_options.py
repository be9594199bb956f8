"""Applies to a job's machine the options that ``new_machine`` does not take.

The job's driver and the turns of ``hetertrain try`` both call these functions, so an option has the
same effect in both.
"""

from __future__ import annotations

from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_cloud.decisions.batch_norm_watch import BatchNormStatus, Mode, StatisticsFit
from hetertrain_core.learning.policy import WeightPolicy
from hetertrain_core.protocol.events import ConfigRecord


def apply_options(
    machine: Aggregator,
    mode: Mode,
    *,
    shares_moments: bool,
    offsets_classes: bool = False,
    before: BatchNormStatus | None = None,
    fit: StatisticsFit | None = None,
) -> None:
    """Apply the options ``fix_batch_norm``, ``shared_moment`` and ``class_offset``.

    Args:
        machine: the job's machine, which is new or recovered.
        mode: the value of ``fix_batch_norm``.
        shares_moments: whether the fleet pools its optimisers' second moments.
        offsets_classes: whether it pools class shares, which only the policy sap does.
        before: the status of BatchNorm that was noted before a restart.
        fit: what was noted with it about the fixed statistics.
    """
    machine.shares_moments = shares_moments
    machine.offsets_classes = offsets_classes and machine.policy.awaits_merge
    if not shares_moments:
        machine.moments = machine.moments.withdrawn(machine.checkpoint.version + 1)
    if machine.policy.awaits_merge:
        machine.batch_norm.begin(mode, machine.checkpoint, before, fit)


def batch_norm_status(machine: Aggregator) -> BatchNormStatus | None:
    """Say whether BatchNorm's statistics are fixed; None without such layers, or without sap."""
    watch = machine.batch_norm
    return watch.status if watch.layers and machine.policy.awaits_merge else None


def adapt_weights(
    machine: Aggregator, usual: WeightPolicy, *, is_apart: bool
) -> ConfigRecord | None:
    """Choose the weights for the next update. Call this before the machine gets that update.

    Args:
        machine: the job's machine.
        usual: the job's weights for a fleet that trains together.
        is_apart: whether all work comes in turns.

    Returns:
        The record that a journal needs before the update, or None if the weights stay.
    """
    machine.is_apart = is_apart
    weights = machine.turn_weights(usual) if is_apart else usual
    if weights == machine.weights:
        return None
    return machine.adopt(machine.policy, weights, machine.gate.run_id)
