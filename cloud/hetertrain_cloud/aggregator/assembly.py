"""Builds a job's driver from the job's options.

The service and the simulator both use this assembly, so an option that is read here, or from the
``EvaluationSetup``, takes effect in both.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from hetertrain_cloud.aggregator.driver import JobDriver
from hetertrain_cloud.aggregator.merge.rules import JobRules
from hetertrain_cloud.evaluation.job import EvaluationSetup
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_core.aggregation.bound import Start
from hetertrain_core.aggregation.pacing.budget import Spending
from hetertrain_core.aggregation.pacing.turns import Turns
from hetertrain_core.base.logging import Logger
from hetertrain_core.identity.signing import Check, Sign
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.learning.tiers import TIERS, Tier
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.uplink.uplink import HEARTBEAT_SECONDS
from hetertrain_core.link.upstream import Link
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.storage.spill import Spill


@dataclass(frozen=True, slots=True, kw_only=True)
class Assembly:
    """What a process supplies for a job. ``JobDriver`` and ``Downlink`` describe the fields."""

    job: str
    setup: EvaluationSetup
    """Has the job's options."""
    layout: ParameterLayout
    initial: Checkpoint
    start: Start = Start.RANDOM
    run_id: str
    directory: Path
    link: Link
    wall_seconds: Callable[[], float]
    log: Logger
    parked: Collection[str] = ()
    """Vehicles that count as part of the fleet before they first connect."""
    package: str | None = None
    code_number: int = 0
    sign: Sign | None = None
    check: Check | None = None
    tiers: Mapping[str, Tier] = field(default_factory=lambda: TIERS)
    heartbeat_seconds: float = HEARTBEAT_SECONDS
    recipe: Recipe = RECIPE
    spill: Spill | None = None

    @property
    def rules(self) -> JobRules:
        """The rules of a plain job's aggregator."""
        return rules_of(self.setup.options, self.recipe, self.tiers)

    def plain_driver[D: JobDriver](self, kind: type[D], now: float, **changes: Any) -> D:
        """Recover a plain job. ``changes`` replace arguments of ``kind``, which may raise."""
        options = self.setup.options
        turns = Turns(
            options.turn_steps(self.recipe),
            steps_max=options.turn_steps_max(self.recipe),
            recipe=self.recipe,
            spending=Spending(options.budget(self.layout.size, self.recipe)),
        )
        turns.expect(self.parked, now)
        build = partial(
            kind,
            begins=self.start,
            policy=options.sync_policy(),
            weights=options.weight_policy(self.recipe),
            strategy=options.strategy_config(),
            rules=self.rules,
            keep_journal=options.keep_journal,
            new_run=options.new_run,
            generation=options.generation,
            max_versions=options.max_versions,
            spill=self.spill,
        )
        return build(**self.arguments(turns) | changes)

    def arguments(self, turns: Turns | None = None) -> dict[str, Any]:
        """Return the arguments that both kinds of driver take. A private job has no ``turns``."""
        turns = turns or Turns(recipe=self.recipe)
        link_terms = self.job, topics.CLOUD_CELL, self.tiers, self.heartbeat_seconds
        downlink = Downlink(*link_terms, sign=self.sign, check=self.check, turns=turns)
        return {
            "downlink": downlink,
            "layout": self.layout,
            "initial": self.initial,
            "evaluation": self.setup,
            "run_id": self.run_id,
            "directory": self.directory,
            "package": self.package,
            "code_number": self.code_number,
            "link": self.link,
            "wall_seconds": self.wall_seconds,
            "log": self.log,
        }


def rules_of(
    options: JobOptions, recipe: Recipe = RECIPE, tiers: Mapping[str, Tier] = TIERS
) -> JobRules:
    """Return the rules that a job's ``options`` ask for. ``hetertrain try`` uses them too."""
    return JobRules(
        timings=options.adaptive_timings(),
        tiers=tiers,
        adapts_pace=bool(options.turn_steps(recipe)),
        fix_batch_norm=options.fix_batch_norm,
        shares_moments=options.shared_moment != "off",
        offsets_classes=options.class_offset != "off",
    )
