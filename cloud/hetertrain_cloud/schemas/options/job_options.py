"""What can be chosen for a job: its task, scheme, rules and end. The API, the CLI and the
aggregator's settings have the same options.
"""

import json
import re
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from typing import Annotated, Literal, Self

from pydantic import (
    AfterValidator,
    BaseModel,
    Field,
    TypeAdapter,
    ValidationInfo,
    field_validator,
    model_validator,
)

from hetertrain_cloud.schemas.options.option_kinds import Applies, Section, names_of, option
from hetertrain_cloud.schemas.options.privacy_options import STEPS, PrivacyOptions
from hetertrain_core.aggregation.pacing.budget import Budget
from hetertrain_core.aggregation.pacing.period import TIMINGS
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.evaluation.evaluation import Direction
from hetertrain_core.learning.policy import SYNC_PRESETS, WEIGHT_PRESETS, SyncPolicy, WeightPolicy
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.learning.strategies import AUTO, BUILT_IN, FEDAVG, StrategyConfig
from hetertrain_core.protocol.private import STEPS_MAX, TURN_SECONDS_MAX, TURN_SECONDS_MIN
from hetertrain_core.protocol.rules.comparison import Comparison, holds, split_ending

TASK_PATTERN = r"[A-Za-z_][\w.]{0,127}:[A-Za-z_]\w{0,63}"


@cache
def _task_validator() -> TypeAdapter[str]:
    """Compile the pattern on first use. That takes 0.1 s, and most commands never need it."""
    return TypeAdapter(Annotated[str, Field(pattern=f"^{TASK_PATTERN}$")])


TaskReference = Annotated[
    str,
    AfterValidator(lambda text: _task_validator().validate_python(text)),
    Field(
        json_schema_extra={"pattern": f"^{TASK_PATTERN}$"},
        description="the task to train, as module:Class",
        examples=["hetertrain_lab.driving:DrivingTask"],
    ),
]
Seconds = Annotated[float | None, Field(gt=0, le=1e9, allow_inf_nan=False)]
StrategyOption = Annotated[float, Field(strict=False, allow_inf_nan=False)]
"""Forms and flags give it as text."""
DEADLINE_DAYS = 30
PRESET_OPTIONS = (
    "sync_seconds",
    "sync_deadline_seconds",
    "cut_seconds",
    "cut_fraction",
    "pace_steps",
    "pace_seconds",
)
"""Options that replace the value of the same name in a scheme's preset."""


@dataclass(frozen=True, slots=True)
class StopRule:
    """End the job when a metric was so for some evaluations in a row."""

    metric: str
    sign: str
    value: float
    times: int
    others: tuple[float, ...] = ()
    """The further values of ``in``."""

    @classmethod
    def parse(cls, text: str) -> StopRule:
        """Read ``METRIC >= VALUE for TIMES``.

        Raises:
            ValueError: it is not of this form.
        """
        compared, times = split_ending(text, "for")
        with suppress(ValueError):
            found = Comparison.parse(compared).checked(numbers_only=True)
            if re.fullmatch(r"([1-9]\d{0,4})?", times):
                value, *others = map(float, found.values)
                return cls(found.name, found.sign, value, int(times or 1), tuple(others))
        raise ValueError("write METRIC >= VALUE for TIMES, as 'accuracy >= 0.9 for 3'")

    def holds(self, metrics: dict[str, float]) -> bool:
        """Tell whether one evaluation satisfies it; a metric that is not there does not."""
        return holds(metrics.get(self.metric), self.sign, (self.value, *self.others))


def _check_rule(text: str | None) -> str | None:
    if text is not None:
        StopRule.parse(text)
    return text


class JobOptions(BaseModel):
    """A job's options beside its task."""

    policy: Literal["sap", "fedavg", "fedbuff", "fedasync", "ssgd", "asgd", "ssp"] = option(
        "sap",
        Section.MERGING,
        jobs="plain",
        description="the synchronisation scheme; it sets the defaults of the timing options",
    )
    sync_seconds: Seconds = option(
        None, Section.MORE, jobs="plain", description="time between synchronisations of all nodes"
    )
    sync_deadline_seconds: Seconds = option(
        None,
        Section.MORE,
        jobs="plain",
        description="how long a synchronisation waits for the nodes' updates",
    )
    cut_seconds: Seconds = option(
        None,
        Section.MORE,
        jobs="plain",
        description="longest time from a version's first update to its aggregation",
    )
    cut_fraction: float | None = option(
        None,
        Section.MORE,
        jobs="plain",
        gt=0,
        le=1,
        description="share of the active nodes whose updates trigger an aggregation step",
    )
    pace_steps: int | None = option(
        None,
        Section.MORE,
        ge=1,
        le=1 << 31,
        description="local steps per update, and per turn; unset: the scheme's, 8 to 120 in a "
        f"turn, and {STEPS} in a private job",
    )
    pace_seconds: Seconds = option(
        None,
        Section.MORE,
        description="time between a node's updates; replaces the scheme's count of steps. Unset "
        "with sap: ten steps of the median node, and the other unset times grow with it. In a "
        "private job: the fixed time of a pinned vehicle's turn, by default 30 s and 0.25 s for "
        "each step after the first",
    )
    pacing: Literal["auto", "adaptive", "fixed"] = option(
        "auto",
        Section.MERGING,
        jobs="plain",
        description="adaptive: vehicles take turns, and are idle in between; fixed: they train all "
        "the time; auto: adaptive with sap, unless pace_seconds is set",
    )
    megabytes_per_month: float | None = option(
        None,
        Section.MERGING,
        jobs="plain",
        gt=0,
        le=1e9,
        allow_inf_nan=False,
        description="the job's traffic for each vehicle, in both directions, which pacing spreads "
        "over the month; unset: no limit",
    )
    compression: Literal["auto", "on", "off"] = option(
        "auto",
        Section.MERGING,
        jobs="plain",
        description="compress updates and versions: on, off, or auto (only with sap)",
    )
    server_rate: float | None = option(
        None,
        Section.MORE,
        gt=0,
        le=100,
        description="server learning rate: the factor on the weighted mean of the updates; unset: "
        "the scheme's, or in a private job one that suits the noise",
    )
    strategy: str = option(
        AUTO,
        Section.MERGING,
        jobs="plain",
        max_length=200,
        description=f"the optimisation method: {', '.join(BUILT_IN)}, or module:Class; auto: "
        "momentum with sap, unless server_rate is set, else fedavg",
    )
    strategy_options: dict[str, StrategyOption] = option(
        {},
        Section.MERGING,
        jobs="plain",
        max_length=32,
        description="the strategy's hyperparameters: server_momentum and server_learning_rate "
        "(fedavgm); eta, beta_1, beta_2 and tau (fedadam, fedyogi); proximal_mu (all)",
        examples=[{"proximal_mu": 0.1}],
    )
    fix_batch_norm: Literal["auto", "on", "off"] = option(
        "auto",
        Section.MORE,
        jobs="plain",
        description="fix BatchNorm's statistics after a short start: on, off, or auto (with sap, "
        "if vehicles differ)",
    )
    shared_moment: Literal["auto", "off"] = option(
        "auto",
        Section.MORE,
        jobs="plain",
        description="vehicles that train with Adam share its second moment: auto (with sap) or off",
    )
    class_offset: Literal["auto", "off"] = option(
        "auto",
        Section.MORE,
        jobs="plain",
        description="in turns, vehicles report their class shares and offset a classifier's logits "
        "by them: auto (with sap) or off",
    )
    parameters: dict[str, bool | int | float | str] = option(
        {},
        Section.TASK,
        max_length=64,
        description="the task's own parameters; a change takes effect with the next version",
        examples=[{"learning_rate": 0.0003}],
    )
    seed: int = option(
        0,
        Section.MORE,
        Applies.BEGINNING,
        ge=0,
        lt=1 << 63,
        description="random seed of the initial model",
    )
    generation: int = option(
        0,
        Section.MORE,
        Applies.CODE,
        jobs="plain",
        ge=0,
        le=1_000_000,
        description="raise it to continue from a new initial model, under the same name and "
        "history",
    )
    keep_journal: bool = option(
        False, Section.MORE, description="keep every update, so that the whole job can be replayed"
    )
    new_run: bool = option(
        False,
        Section.MORE,
        jobs="plain",
        description="start the job even if nodes hold versions of an earlier run of it",
    )
    evaluate_on_nodes: bool = option(
        False,
        Section.EVALUATION,
        jobs="plain",
        description="nodes evaluate versions on their own held-out data; unless you set it, it is "
        "on with job create --task, and for a package whose initial model the cloud makes",
    )
    evaluation_seconds: Seconds = option(
        None,
        Section.EVALUATION,
        jobs="plain",
        description="time between evaluations on nodes; unset: it grows with the job's age",
    )
    evaluation_nodes: int | None = option(
        None,
        Section.EVALUATION,
        jobs="plain",
        ge=1,
        le=1_000_000,
        description="answers that complete an evaluation; unset: more than half of the nodes that "
        "took part in the last week",
    )
    outliers: Literal["alert", "suspend", "ignore"] = option(
        "suspend",
        Section.EVALUATION,
        jobs="plain",
        description="with evaluate_on_nodes, for a node whose results differ from the fleet's: "
        "suspend leaves it out if the other nodes suffer from it, and rolls back its harm; alert "
        "only names it; ignore compares no nodes",
    )
    headline_metric: str | None = option(
        None,
        Section.EVALUATION,
        pattern=r"^[^\x00-\x1f\x7f]{1,64}$",
        description="the metric that picks the best version; unset: the task's, else the first",
        examples=["mae"],
    )
    headline_direction: Literal["min", "max"] | None = option(
        None,
        Section.EVALUATION,
        description="whether min or max of the headline metric is better; unset: the task's "
        "choice, else that of a known error or score",
    )
    max_versions: int | None = option(
        None, Section.END, ge=1, lt=1 << 62, description="end the job at this version; unset: never"
    )
    deadline_days: float | None = option(
        None,
        Section.END,
        jobs="private",
        gt=0,
        le=3650,
        allow_inf_nan=False,
        description="end a private job when it has run for this long, with a short last batch; "
        f"unset: {DEADLINE_DAYS}, or never if it began under a software version without deadlines",
    )
    stop_when: Annotated[str | None, AfterValidator(_check_rule)] = option(
        None,
        Section.END,
        max_length=128,
        description="end the job when a rule holds: METRIC >= VALUE for TIMES",
        examples=["accuracy >= 0.9 for 3"],
    )
    privacy: PrivacyOptions | None = option(
        None,
        Section.PRIVACY,
        Applies.NEVER,
        description="mask each vehicle's updates, and with epsilon add noise; unset: a plain job",
        examples=[{"epsilon": 4}],
    )

    @field_validator("pacing")
    @classmethod
    def _check_pacing(cls, pacing: str, info: ValidationInfo) -> str:
        policy = SYNC_PRESETS[info.data.get("policy", "sap")]
        if pacing == "adaptive" and policy.hold_after_update:
            awaited = "every node" if policy.cut_fraction == 1 else "a version after every update"
            raise ValueError(f"{policy.name} waits for {awaited}, so nodes cannot take turns")
        return pacing

    @field_validator("fix_batch_norm")
    @classmethod
    def _check_batch_norm(cls, mode: str, info: ValidationInfo) -> str:
        if mode == "on" and (policy := info.data.get("policy", "sap")) != "sap":
            raise ValueError(f"only the policy sap can fix statistics, and this job has {policy}")
        return mode

    @field_validator("strategy")
    @classmethod
    def _check_strategy(cls, name: str, info: ValidationInfo) -> str:
        if name not in BUILT_IN and not re.fullmatch(TASK_PATTERN, name):
            raise ValueError(f"use one of {', '.join(BUILT_IN)}, or module:Class")
        if name in ("fedadam", "fedyogi") and info.data.get("server_rate") is not None:
            raise ValueError(f"{name} cancels server_rate out: set eta in strategy_options instead")
        return name

    @field_validator("strategy_options")
    @classmethod
    def _check_options(cls, options: dict[str, float], info: ValidationInfo) -> dict[str, float]:
        if "strategy" in info.data:
            StrategyConfig.of(info.data["strategy"], options)
        return options

    @model_validator(mode="after")
    def _check_evaluation(self) -> Self:
        if (self.evaluation_seconds or self.evaluation_nodes) and not self.evaluate_on_nodes:
            raise ValueError("evaluation_seconds and evaluation_nodes need evaluate_on_nodes")
        return self

    @model_validator(mode="after")
    def _check_privacy(self) -> Self:
        fields = type(self).model_fields
        others = names_of(type(self), "private" if self.privacy is None else "plain")
        given = [name for name in others if getattr(self, name) != fields[name].default]
        if self.privacy is None:
            if given:
                raise ValueError(f"{given[0]} needs [privacy]: a plain job does not take it")
            return self
        if self.outliers == "alert":  # Earlier releases wrote it into every private job.
            given.remove("outliers")
        if self.strategy == FEDAVG.name:  # It is what a private job does, and stored ones name it.
            given.remove("strategy")
        if given:
            raise ValueError(f"a private job cannot have {', '.join(given)}")
        if (self.pace_steps or 0) > STEPS_MAX:
            raise ValueError(f"a private job's pace_steps is {STEPS_MAX} at most")
        if not TURN_SECONDS_MIN <= (self.pace_seconds or TURN_SECONDS_MIN) <= TURN_SECONDS_MAX:
            limits = f"{TURN_SECONDS_MIN:g} to {TURN_SECONDS_MAX:g}"
            raise ValueError(f"a private job's pace_seconds is {limits}")
        return self

    @model_validator(mode="after")
    def _check_budget(self) -> Self:
        if self.megabytes_per_month is not None and not self.turn_steps():
            raise ValueError(
                'megabytes_per_month needs pacing = "adaptive": with these options, vehicles train '
                "all the time"
            )
        return self

    def budget(self, size: int, recipe: Recipe = RECIPE) -> Budget | None:
        """Return the traffic budget for a model of ``size`` values; None: the job has none.

        Raises:
            SettingsError: it does not pay for the first model and one turn.
        """
        if self.megabytes_per_month is None:
            return None
        return Budget.of(
            self.megabytes_per_month,
            size,
            is_dense=self.sync_policy().is_dense,
            evaluates=self.evaluate_on_nodes,
            recipe=recipe,
        )

    def lacks_metrics(self) -> str:
        """Name an option that has no metrics unless the cloud runs the task; empty: none."""
        # A private job's headline is that of the control plane's private evaluation.
        headline = () if self.privacy else ("headline_metric", "headline_direction")
        given = (name for name in ("stop_when", *headline) if getattr(self, name) is not None)
        return "" if self.evaluate_on_nodes else next(given, "")

    def with_headline(self, name: str | None, direction: Direction | None) -> Self:
        """Return these options with the task's headline metric and direction, where unset."""
        if self.headline_metric not in (None, name):
            return self
        direction = self.headline_direction or direction
        return self.model_copy(update={"headline_metric": name, "headline_direction": direction})

    def sync_policy(self) -> SyncPolicy:
        """Return the scheme's preset with what was set beside it."""
        if self.privacy is not None:
            raise SettingsError(
                "a private job has no scheme: simulate it with hetertrain try --epsilon"
            )
        given = {n: getattr(self, n) for n in PRESET_OPTIONS if getattr(self, n) is not None}
        if self.pace_seconds is not None:
            given["pace_steps"] = self.pace_steps  # The preset's could always come first.
            given["budget_seconds"] = self.pace_seconds  # See ``SyncPolicy.stretch``.
        if self.compression != "auto":
            given["is_dense"] = self.compression == "off"
        given["evaluate_on_nodes"] = self.evaluate_on_nodes
        given["parameters"] = self.parameters_json()
        return replace(SYNC_PRESETS[self.policy], **given)

    def adaptive_timings(self) -> frozenset[str]:
        """Name the timing options that follow the fleet's step time: with ``sap`` and without
        ``pace_seconds``, those that are not set.
        """
        if self.policy != "sap" or self.pace_seconds is not None:
            return frozenset()
        return frozenset(name for name in TIMINGS if getattr(self, name) is None)

    @property
    def compares_nodes(self) -> bool:
        """Whether each node's results are compared with the fleet's."""
        return self.evaluate_on_nodes and self.outliers != "ignore"

    def parameters_json(self) -> str:
        """Return the task's parameters as nodes get them."""
        return json.dumps(self.parameters, sort_keys=True)

    def turn_steps(self, recipe: Recipe = RECIPE) -> int:
        """Return the local steps of a vehicle's short turn; 0: vehicles train all the time."""
        is_open = self.policy == "sap" and self.pace_seconds is None
        if self.pacing == "adaptive" or (self.pacing == "auto" and is_open):
            return self.sync_policy().pace_steps or recipe.schedule.turn_steps
        return 0

    def turn_steps_max(self, recipe: Recipe = RECIPE) -> int:
        """Return the most local steps of a long turn. ``pace_steps`` fixes every turn's length."""
        return self.sync_policy().pace_steps or recipe.schedule.turn_steps_max

    def strategy_config(self) -> StrategyConfig:
        """Return the strategy with all its options."""
        is_plain = self.strategy == AUTO and (self.policy != "sap" or self.server_rate is not None)
        return StrategyConfig.of(FEDAVG.name if is_plain else self.strategy, self.strategy_options)

    def weight_policy(self, recipe: Recipe = RECIPE) -> WeightPolicy:
        """Return the scheme's weights with what was set beside it."""
        weights = WEIGHT_PRESETS[self.policy]
        if self.policy == "sap":
            exponent, share = recipe.weighing.lag_exponent, recipe.server_step.fleet_share
            weights = replace(weights, lag_exponent=exponent, fleet_share=share)
        if self.server_rate is None:
            return weights
        return replace(weights, server_rate=self.server_rate)
