"""The aggregator's journal as bytes, and the machine that a checkpoint and a journal give.

What is accepted, cut or ordered is a record; repeated in order on the checkpoint before them, the
records give the same versions bit for bit. A restart does so with the newest checkpoint, a
replay with the oldest.
"""

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict

from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_cloud.aggregator.merge.moment_pool import MomentPool
from hetertrain_cloud.aggregator.upgrade.old_recipes import RECIPES, recipe_of_unnamed
from hetertrain_cloud.decisions.batch_norm_watch import BatchNormWatch
from hetertrain_cloud.store.checkpoints import Stored
from hetertrain_cloud.store.new_version import NewVersion
from hetertrain_core.aggregation.bound import Start, first_statistics
from hetertrain_core.aggregation.gate import Gate
from hetertrain_core.aggregation.momentum import blocks_of
from hetertrain_core.aggregation.server_step import ServerOptimizer
from hetertrain_core.aggregation.statistics import FleetStatistics
from hetertrain_core.base.errors import FrameError
from hetertrain_core.learning.batch_norm.layers import layers_of
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.moments import plan_summary
from hetertrain_core.learning.policy import Statistics, SyncPolicy, WeightPolicy
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.learning.strategies import FEDAVG, StrategyConfig
from hetertrain_core.protocol.events import (
    AggregationRecord,
    Attendance,
    ConfigRecord,
    Record,
    SkipRecord,
)
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import Content
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.storage.notes import seal, unseal

_CUT = b"cut "
"""How the mark of a cut begins. One seal follows, with the synchronisation that it ended, if any, a
space, and JSON: the attendance's fields, the recipe's name (after 0.5.0), any decision, and
any shares of chains."""
_CONFIG = b"config "
"""How a new configuration begins; JSON follows, sealed."""
_SKIP = b"skip "
"""How skipped versions begin; the next number follows, sealed."""


def write_record(record: Record) -> bytes | memoryview:
    """Write a record; an update as it came."""
    match record:
        case AggregationRecord(_, sync, attendance, recipe, decision, shares):
            plain = {"recipe": recipe} | ({} if attendance is None else asdict(attendance))
            plain |= {} if decision is None else {"batch_norm": decision}
            plain |= {"shares": shares} if shares else {}
            text = f"{'' if sync is None else sync} {json.dumps(plain)}"
            return _CUT + seal(text).encode()
        case ConfigRecord():
            return _CONFIG + seal(json.dumps(asdict(record))).encode()
        case SkipRecord(version):
            return _SKIP + seal(str(version)).encode()
        case Content():
            return record.frame or pack(record)


def read_record(content: bytes, version: int) -> Record:
    """Read a record of the time when ``version`` was the newest.

    Raises:
        FrameError: the record is damaged.
    """
    if content.startswith(_CUT):
        sync, _, text = _unsealed(content.removeprefix(_CUT)).partition(" ")
        plain = json.loads(text or "{}")
        recipe, decision = plain.pop("recipe", None), plain.pop("batch_norm", None)
        shares = plain.pop("shares", {})
        attendance = Attendance(**plain) if plain else None
        recipe = recipe or recipe_of_unnamed(attendance)
        terms = attendance, recipe, decision, shares
        return AggregationRecord(version + 1, int(sync) if sync else None, *terms)
    if content.startswith(_CONFIG):
        return ConfigRecord.from_plain(json.loads(_unsealed(content.removeprefix(_CONFIG))))
    if content.startswith(_SKIP):
        return SkipRecord(int(_unsealed(content.removeprefix(_SKIP))))
    found = unpack(content)
    if not isinstance(found, Content):
        raise FrameError("content", f"{type(found).__name__} in a journal")
    return found


def _unsealed(data: bytes) -> str:
    text = unseal(data.decode(errors="replace"))
    if text is None:
        raise FrameError("digest", "a record was damaged on the disk")
    return text


def restored(stored: Stored, layout: ParameterLayout, recipe: Recipe = RECIPE) -> Aggregator:
    """Return the machine as it stood when a checkpoint was written. It takes up ``recipe`` when it
    next adopts a configuration.
    """
    config = ConfigRecord.from_plain(stored.snapshot["config"])
    machine = new_machine(
        layout, stored.checkpoint, config.policy, config.weights, config.run_id, recipe=recipe
    )
    machine.replay(config)
    machine.restore(stored.snapshot, stored.state)
    return machine


def new_machine(
    layout: ParameterLayout,
    checkpoint: Checkpoint,
    policy: SyncPolicy,
    weights: WeightPolicy,
    run_id: str,
    strategy: StrategyConfig = FEDAVG,
    recipe: Recipe = RECIPE,
    earlier: Statistics | None = None,
    *,
    start: Start = Start.RANDOM,
) -> Aggregator:
    """Return a job's machine that goes on from a checkpoint; ``earlier`` and ``start`` are as
    for ``first_statistics``.
    """
    first = first_statistics(checkpoint.vector, policy, earlier, start)
    sizes = layout.size, layout.integer_size
    gate = Gate(layout.digest, *sizes, policy.max_lag, run_id, layout.name_at)
    return Aggregator(
        gate=gate,
        policy=policy,
        weights=weights,
        checkpoint=checkpoint,
        statistics={checkpoint.version: first},
        fleet=FleetStatistics.at_start(first, start),
        optimizer=ServerOptimizer(strategy, layout.buffers(), blocks=blocks_of(layout.places)),
        recipe=recipe,
        recipes=RECIPES,
        moments=MomentPool(plan_summary(layout.places)),
        batch_norm=BatchNormWatch(layers_of(layout.places), recipe.batch_norm),
    )


def repeat(
    machine: Aggregator, contents: Iterable[bytes], on_damaged: Callable[[FrameError], None]
) -> Iterator[NewVersion]:
    """Repeat a journal; yield each cut. A damaged record is reported and left out."""
    for content in contents:
        try:
            record = read_record(content, machine.checkpoint.version)
        except FrameError as error:
            on_damaged(error)
            continue
        if isinstance(record, AggregationRecord) and not machine.open.contributions:
            on_damaged(FrameError("content", f"version {record.version} has no update left"))
            continue
        new_version = machine.replay(record)
        if new_version is not None:
            yield new_version
