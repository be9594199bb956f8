"""Repeats a journal of version 0.1.0 on today's aggregator, to the same versions bit for bit.

The cut is the same as then. Admission and the weight of an update are not, so this fills the open
version itself, with sums in 0.1.0's unit.
"""

import json
from collections.abc import Mapping
from typing import Any

import numpy as np

from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_cloud.aggregator.upgrade.old_recipes import RECIPES
from hetertrain_cloud.store.new_version import NewVersion
from hetertrain_core import codec
from hetertrain_core.aggregation.gate import Gate
from hetertrain_core.aggregation.partial_gate import believable
from hetertrain_core.aggregation.update import BaseGroup, Contribution, Partial
from hetertrain_core.base.errors import FrameError
from hetertrain_core.learning.policy import Statistics
from hetertrain_core.protocol.events import UNNAMED_RECIPE, AggregationRecord
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.storage.upgrade import old_frames
from hetertrain_core.storage.upgrade.old_codec import decode
from hetertrain_core.storage.upgrade.old_frames import UNIT_CAPS, OldFrame

CUT, _TERMS = b"cut ", b"terms "


def restored(checkpoint: Checkpoint, old: Mapping[str, Any]) -> Aggregator:
    """Return the machine as it stood at a checkpoint with this snapshot."""
    config = old_frames.config_of(old["terms"])
    sizes = checkpoint.vector.size, checkpoint.integers.size
    gate = Gate("", *sizes, config.policy.max_lag, config.run_id)
    machine = Aggregator(
        gate=gate,
        policy=config.policy,
        weights=config.weights,
        checkpoint=checkpoint,
        recipes=RECIPES,
    )
    changed = {
        "statistics": {v: (cap, norm) for v, (cap, _, norm) in old["statistics"].items()},
        "samples": {node: (v, num, norm) for node, (v, num, _, norm) in old["votes"].items()},
        "seen": {node: (floor, runs) for node, (floor, *runs) in old["seen"].items()},
    }
    machine.replay(config)
    machine.restore({**old, **changed})
    return machine


def repeat(machine: Aggregator, record: bytes) -> NewVersion | None:
    """Repeat one record; return the version if it is a cut.

    Raises:
        FrameError, ValueError, KeyError: the record is damaged.
    """
    if record.startswith(CUT):
        if not machine.open.contributions:
            raise FrameError("content", "a version has no update left")
        sync = record.removeprefix(CUT)
        return machine.replay(
            AggregationRecord(
                machine.checkpoint.version + 1, int(sync) if sync else None, recipe=UNNAMED_RECIPE
            )
        )
    if record.startswith(_TERMS):
        return machine.replay(old_frames.config_of(json.loads(record.removeprefix(_TERMS))))
    frame = OldFrame.read(record)
    if frame.kind == old_frames.PARTIAL:
        _add_partial(machine, frame)
    elif frame.kind == old_frames.BUNDLE:
        claimed = old_frames.statistics_of(frame.head["statistics"])
        statistics = {v: believable(each, machine.statistics) for v, each in claimed.items()}
        for piece in frame.pieces(frame.head["sizes"]):
            _add_update(machine, OldFrame.read(piece), statistics | machine.statistics)
    else:
        _add_update(machine, frame, machine.statistics)
    machine.seen.add((frame.head["node"], frame.head["seq"]))
    return None


def _add_update(machine: Aggregator, frame: OldFrame, statistics: Mapping[int, Statistics]) -> None:
    head = frame.head
    key, base = (head["node"], head["seq"]), head["base_version"]
    is_known = base in statistics and base <= machine.checkpoint.version
    if key in machine.seen or not is_known or head["lineage"] != machine.gate.run_id:
        return
    delta, cap = (
        codec.Decoded(machine.gate.size, decode(frame.payload)),
        statistics[base].examples_cap,
    )
    sums, integers, mass = np.zeros(delta.size, np.int64), None, min(head["examples"], cap)
    if not old_frames.was_refused(delta, statistics[base]):
        codec.add_into(sums, delta, mass / cap / UNIT_CAPS)
        integers = np.asarray(head["integers"], np.int64)
    elif head["node"] in machine.open.nodes():
        return
    item = Contribution(*key, base, head["examples"], mass, head["steps"], delta.norm())
    _absorb(machine, Partial({base: BaseGroup(UNIT_CAPS * cap, sums)}, integers, {key: item}))


def _add_partial(machine: Aggregator, frame: OldFrame) -> None:
    head = frame.head
    sums = np.zeros((len(head["groups"]), machine.gate.size), np.int64)
    if head["group_bytes"]:
        for row, piece in zip(sums, frame.pieces(head["group_bytes"]), strict=True):
            codec.add_into(row, codec.Decoded(row.size, decode(piece)), 1.0)
    else:
        sums[:] = np.frombuffer(frame.payload, "<i8").reshape(sums.shape)
    groups = {
        base: BaseGroup(round(unit), sums[i]) for i, (base, unit) in enumerate(head["groups"])
    }
    items = {item[:2]: Contribution(*item) for item in head["contributions"]}
    _absorb(machine, Partial(groups, np.asarray(head["integers"], np.int64), items))


def _absorb(machine: Aggregator, partial: Partial) -> None:
    for base, group in partial.groups.items():
        cap = machine.open.groups.get(base, group).examples_cap
        if base > machine.checkpoint.version or cap != group.examples_cap:
            raise FrameError("content", f"version {base} is not what this work started from")
    machine.open.absorb(partial)
    for key in partial.contributions:
        machine.seen.add(key)
