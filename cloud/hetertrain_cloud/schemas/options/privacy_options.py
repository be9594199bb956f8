"""The table ``[privacy]`` of a job, and what follows from it."""

import math
from typing import Literal, Self

from pydantic import BaseModel, ConfigDict, Field, model_validator

from hetertrain_core.base.errors import PrivacyError
from hetertrain_core.base.text import many
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.privacy.accounting import DELTA, DELTA_MAX, DELTA_MIN, epsilon_of, mu_of
from hetertrain_core.privacy.correlation import BATCHES_MAX
from hetertrain_core.privacy.evaluation import SECONDS, SECONDS_MAX, SECONDS_MIN
from hetertrain_core.privacy.learning import (
    USED_SHARE,
    VERSIONS,
    PrivateStep,
    ReportSchedule,
    default_server_rate,
    plan_schedule,
)
from hetertrain_core.privacy.plan import (
    BATCH_MAX,
    BATCH_MIN,
    NOISE_MAX,
    REPORTS_MAX,
    SIZE_MAX,
    Scope,
    Terms,
    make_terms,
)
from hetertrain_core.protocol.messages import Name

STEPS = 32
"""Local steps of a report, unless the job sets ``pace_steps``."""
DEFAULTS = 2
"""The edition of the defaults that a new job gets."""
NOISY_REPORTS, MASKED_REPORTS, VERSIONS_WANTED = (5, 10), (10, 30), 60
"""The range of a vehicle's reports with and without noise. Each costs traffic and time, so a fleet
gets more than the least only to make ``VERSIONS_WANTED`` versions."""
FIRST_STEPS, FIRST_REPORTS, FIRST_CORRELATED_VERSIONS = 1, 10, 160
"""The defaults of edition 1, which stored jobs keep."""
LEARNING_VERSIONS_MIN, LEARNING_STEPS_MIN = 20, 60
"""A job with fewer versions, or fewer consecutive steps in all, gets a warning."""
VEHICLES_MAX = 1 << 18
EVALUATION_SHARE = 0.01
"""Of a new job's μ². It adds 0.5 % to the noise of training."""


class PrivacyOptions(BaseModel):
    """Secure aggregation, with differential privacy if ``epsilon`` is set."""

    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)

    epsilon: float | None = Field(
        None,
        ge=0.01,
        le=100,
        description="the privacy budget ε of each vehicle; unset: secure aggregation without noise",
        examples=[4],
    )
    delta: float = Field(DELTA, ge=DELTA_MIN, le=DELTA_MAX, description="the δ at which ε holds")
    key_holder: Name | None = Field(
        None, description="a name from the cloud's key_holders_file; unset: the cloud's own"
    )
    vehicles: int | None = Field(
        None,
        ge=1,
        le=VEHICLES_MAX,
        description="how many vehicles will take part, which sets the batch size; unset: those "
        "that are eligible when the job is created",
    )
    reports: int | None = Field(
        None,
        ge=1,
        le=REPORTS_MAX,
        description="maximum number of reports from each vehicle; unset: 5, and up to 10 in a "
        "small fleet. Without epsilon: 10, and up to 30",
    )
    versions: int | None = Field(
        None,
        ge=1,
        le=BATCHES_MAX,
        description=f"versions that share the budget; unset: {VERSIONS}. A small fleet gets fewer",
    )
    batch_min: int = Field(
        BATCH_MIN, ge=2, le=BATCH_MAX, description="minimum number of vehicles in a version"
    )
    clip: float = Field(
        0.03, ge=1e-6, le=1e6, description="clipping bound: the maximum norm of a vehicle's delta"
    )
    learning_rate: float = Field(
        0.05,
        gt=0,
        le=1e3,
        description="learning rate of the SGD that replaces the task's optimiser",
    )
    noise: Literal["independent", "correlated"] | None = Field(
        None,
        description="correlated noise (BLT) partly cancels over versions, but a vehicle must sit "
        "out some versions after each report; unset: correlated, if the fleet fills more than two "
        "batches",
    )
    allow_untrained: bool = Field(
        False,
        description="accept a model in which training changes what a private job keeps at its "
        "initial values, such as BatchNorm's statistics",
    )
    evaluation_share: float | None = Field(
        None,
        ge=0,
        le=0.5,
        description="share of the budget (of μ²) that is kept for evaluating the last version; 0: "
        f"it is evaluated only on request; unset: {EVALUATION_SHARE:g} for a new job",
    )
    evaluation_seconds: float = Field(
        SECONDS,
        ge=SECONDS_MIN,
        le=SECONDS_MAX,
        description="the fixed time in which a vehicle loads the task and its data, and evaluates",
    )
    defaults: int | None = Field(
        None,
        ge=1,
        le=DEFAULTS,
        description="the edition of the defaults, which a job keeps through upgrades; unset: "
        f"{DEFAULTS} for a new job, and 1 for a job from before version 0.8.0",
    )

    @model_validator(mode="after")
    def _check_noise(self) -> Self:
        if self.epsilon is None and (self.noise == "correlated" or self.delta != DELTA):
            raise ValueError("noise and delta need epsilon")
        return self

    def for_new_job(self) -> Self:
        """Return the options with the newest defaults and the usual ``evaluation_share``, where
        they are unset. An ε so small that the evaluation's noise would overflow gets no reserve.
        """
        options = self
        if self.evaluation_share is None:
            options = self.model_copy(update={"evaluation_share": EVALUATION_SHARE})
            if self.epsilon is not None and options.evaluation_mu <= 2 / NOISE_MAX:
                options = self.model_copy(update={"evaluation_share": 0.0})
        return options.with_defaults(DEFAULTS)

    def with_defaults(self, edition: int | None) -> Self:
        """Fill in ``defaults``, ``reports`` and ``noise``, where they are unset.

        Set ``vehicles`` first, because the reports depend on it. An ``edition`` of None is that of
        a job which was stored without one, and means 1.
        """
        options = self.model_copy(update={"defaults": self.defaults or edition})
        noise = self.noise or ("correlated" if options._prefers_correlation() else "independent")
        return options.model_copy(update={"reports": options.num_reports, "noise": noise})

    def _prefers_correlation(self) -> bool:
        if self.epsilon is None or self.has_first_defaults:
            return False
        correlated = self.model_copy(update={"noise": "correlated"})
        try:
            correlated.terms_for("job", size=SIZE_MAX, digest="0" * 32)
        except PrivacyError:  # At a tiny ε, it overflows sooner than independent noise.
            return False
        return correlated.schedule().gap != 1  # Without a gap, no noise cancels.

    @property
    def has_first_defaults(self) -> bool:
        """Whether the job has the defaults of edition 1, whose local steps are not bounded."""
        return self.defaults in (None, 1)

    @property
    def steps(self) -> int:
        """The local steps of a report, unless the job sets ``pace_steps``."""
        return FIRST_STEPS if self.has_first_defaults else STEPS

    @property
    def num_reports(self) -> int:
        """The most reports of each vehicle: ``reports``, or its default."""
        if self.reports or self.has_first_defaults:
            return self.reports or FIRST_REPORTS
        least, most = MASKED_REPORTS if self.epsilon is None else NOISY_REPORTS
        total = (self.versions or VERSIONS_WANTED) * self.batch_min / USED_SHARE
        return min(max(math.ceil(total / max(self.vehicles or 0, self.batch_min)), least), most)

    @property
    def evaluation_mu(self) -> float:
        """μ of the reserve; 0: there is none, or no noise."""
        if self.epsilon is None:
            return 0.0
        return math.sqrt(self.evaluation_share or 0.0) * mu_of(self.epsilon, self.delta)

    @property
    def evaluation_epsilon(self) -> float:
        """ε of the reserve alone."""
        return epsilon_of(self.evaluation_mu, self.delta)

    @property
    def training_epsilon(self) -> float | None:
        """ε of training alone. With the reserve it composes to ``epsilon``, since μ² adds up."""
        if self.epsilon is None or not self.evaluation_share:
            return self.epsilon
        mu = math.sqrt(1 - self.evaluation_share) * mu_of(self.epsilon, self.delta)
        return epsilon_of(mu, self.delta)

    def schedule(self) -> ReportSchedule:
        """Return batch size and number of versions; without ``vehicles``, of the least fleet."""
        is_correlated = self.noise == "correlated"
        usual = FIRST_CORRELATED_VERSIONS if is_correlated and self.has_first_defaults else VERSIONS
        return plan_schedule(
            max(self.vehicles or 0, self.batch_min),
            self.num_reports,
            versions=self.versions or usual,
            batch_min=self.batch_min,
            blt=is_correlated,
        )

    def terms(self, job: str, layout: ParameterLayout, instance: str = "") -> Terms:
        """Return what the key holder is to sign. It opens no batch below ``batch_min``, but the
        noise is planned for ``schedule().batch``.

        Raises:
            PrivacyError: ``terms_invalid``, such as for a model that is too large.
        """
        return self.terms_for(job, size=layout.size, digest=layout.digest, instance=instance)

    def terms_for(self, job: str, *, size: int, digest: str, instance: str = "") -> Terms:
        """Return ``terms`` for a layout of this size and digest."""
        if size > SIZE_MAX:
            raise PrivacyError(
                "terms_invalid",
                f"a private job shares {SIZE_MAX:,} values at most, not {size:,}: name a "
                "smaller part of the model in the task's 'shared'",
            )
        schedule = self.schedule()
        return make_terms(
            Scope(purpose="training", subject=job, digest=digest),
            size=size,
            clip=self.clip,
            epsilon=self.training_epsilon,
            reports=self.num_reports,
            delta=self.delta,
            batch_min=self.batch_min,
            batches=schedule.versions,
            gap=schedule.gap,
            instance=instance,
        )

    def step(self, terms: Terms, layout: ParameterLayout, server_rate: float | None) -> PrivateStep:
        """Return the aggregation step; without a ``server_rate``, with one that suits the noise."""
        schedule = self.schedule()
        usual = default_server_rate(terms, schedule, has_first_defaults=self.has_first_defaults)
        return PrivateStep(
            terms=terms,
            versions=schedule.versions,
            server_rate=server_rate or usual,
            untrained=layout.untrained(),
        )

    def final_noise(self, server_rate: float | None) -> tuple[float, float]:
        """Return the server rate in effect, and the standard deviation of the noise that all
        versions add to each weight. That noise is proportional to the rate.
        """
        terms, schedule = self.terms_for("job", size=1, digest="0" * 32), self.schedule()
        usual = default_server_rate(terms, schedule, has_first_defaults=self.has_first_defaults)
        decay = [1 - number / schedule.versions for number in range(schedule.versions)]
        gain = terms.correlation.gain_of_sum(decay) if terms.correlation else math.hypot(*decay)
        rate = server_rate or usual
        return rate, rate * gain * terms.noise_multiplier * terms.clip / schedule.batch


def length_warnings(
    privacy: PrivacyOptions, pace_steps: int | None, max_versions: int | None = None
) -> list[str]:
    """Warn of a job with too few versions or local steps to learn, and name the option to raise."""
    planned, steps = privacy.schedule().versions, pace_steps or privacy.steps
    versions = min(planned, max_versions or planned)
    if versions >= LEARNING_VERSIONS_MIN and versions * steps >= LEARNING_STEPS_MIN:
        return []
    if versions >= LEARNING_VERSIONS_MIN:
        remedy = "Raise pace_steps, unless hetertrain try has chosen them"
    elif versions < planned:
        remedy = "Raise max_versions"
    elif planned == privacy.versions:
        remedy = "Raise privacy.versions"
    else:
        remedy = "Add vehicles, or raise privacy.reports"
    return [
        f"the job is probably too short to learn: it makes {many(versions, 'version')} of "
        f"{many(steps, 'local step')}. {remedy}"
    ]
