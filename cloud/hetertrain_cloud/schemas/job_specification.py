"""A job's specification. Operators' commands read it too, so it imports no server library."""

from typing import Annotated

from pydantic import AfterValidator, ConfigDict, Field, model_validator

from hetertrain_cloud.schemas.fields import WORDS, like
from hetertrain_cloud.schemas.options.job_options import TASK_PATTERN, JobOptions, TaskReference
from hetertrain_cloud.schemas.options.option_kinds import Applies, Section, option
from hetertrain_cloud.schemas.options.record_options import RecordOptions
from hetertrain_core.learning.metrics import METRICS_MAX
from hetertrain_core.privacy.statistics import BOUND_MAX, Bound
from hetertrain_core.protocol.messages import NAME_PATTERN, MetricName
from hetertrain_core.protocol.rules.eligibility import RULE_CHARACTERS_MAX, RULES_MAX, check_rules

WORDS[f"^{TASK_PATTERN}$"] = "module:Class, such as fleet.task:Traffic"
Rules = Annotated[
    tuple[Annotated[str, Field(max_length=RULE_CHARACTERS_MAX)], ...],
    Field(max_length=RULES_MAX, strict=False),
    AfterValidator(check_rules),
]
FileName = Annotated[str, like(r"[0-9a-f]{64}", "the SHA-256 of an uploaded file")]
_VERSION, _RELEASE = r"[0-9]{1,18}|best|latest", r"[A-Za-z0-9][A-Za-z0-9._-]{0,75}"
IN_CLOUD_PATTERN = f"job:{NAME_PATTERN}(?:@(?:{_VERSION}))?|release:{_RELEASE}"
_IN_CLOUD_WORDS = "job:NAME, job:NAME@VERSION or release:NAME"
ModelInCloud = Annotated[str, like(f"(?:{IN_CLOUD_PATTERN})", _IN_CLOUD_WORDS)]
ModelSource = Annotated[
    str,
    like(
        f"(?:[0-9a-f]{{64}}|{IN_CLOUD_PATTERN})",
        f"the SHA-256 of an uploaded file, {_IN_CLOUD_WORDS}",
    ),
]


def _check_bounds(bounds: tuple[float, ...]) -> tuple[float, ...]:
    if not bounds[1] - bounds[0] >= 1 / BOUND_MAX:
        raise ValueError("the lower bound must come first, and be below the upper one")
    return bounds


Bounds = Annotated[
    tuple[Annotated[Bound, Field(strict=False)], ...],  # A form gives them as text.
    Field(min_length=2, max_length=2, strict=False),
    AfterValidator(_check_bounds),
]


class JobSpecification(JobOptions):
    """A job's task and options, and which nodes may work on it."""

    model_config = ConfigDict(extra="forbid", strict=True)

    task: TaskReference | None = option(
        None,
        Section.TASK,
        Applies.CODE,
        description="the task to train, as module:Class; unset: the package's only task, or "
        "without a package, nodes run their own training loops",
        examples=["hetertrain_lab.driving:DrivingTask"],
    )
    package: FileName | None = option(
        None,
        Section.MORE,
        Applies.CODE,
        description="SHA-256 of the uploaded task package; unset: nodes have it installed",
    )
    initial_model: ModelSource | None = option(
        None,
        Section.MORE,
        Applies.CODE,
        description="the weights to start from: the SHA-256 of an uploaded safetensors file, "
        "job:NAME, job:NAME@VERSION or release:NAME. The cloud converts them to a package's model, "
        "and the job shows the result's SHA-256; unset: the task builds its model",
    )
    eligible_labels: dict[str, str] = option(
        {},
        Section.TASK,
        Applies.LIVE,
        max_length=16,
        description="only nodes with all of these labels; none: every node",
        examples=[{"region": "north"}],
    )
    priority: int = option(
        0,
        Section.TASK,
        Applies.LIVE,
        ge=-100,
        le=100,
        description="a vehicle that is eligible for several jobs takes the highest priority; "
        "equal jobs share the fleet",
    )
    needs: Rules = option(
        (),
        Section.TASK,
        Applies.LIVE,
        description="what a vehicle must have: memory_mib, cores, gpu, torch",
        examples=[["memory_mib >= 4000", "torch >= 2.4"]],
    )
    train_when: Rules = option(
        (),
        Section.RULES,
        Applies.LIVE,
        description="a vehicle trains only while all of these hold",
        examples=[["Vehicle.Powertrain.TractionBattery.Charging.IsCharging == true"]],
    )
    send_when: Rules = option(
        (),
        Section.RULES,
        Applies.LIVE,
        description="a vehicle uses its link only while all of these hold",
        examples=[["network in wifi, ethernet"]],
    )
    record: RecordOptions | None = option(
        None,
        Section.RECORD,
        Applies.LIVE,
        description="signals that vehicles record for the task, if their owners allow it; "
        "unset: those that the task declares, if any",
        examples=[{"signals": ["Vehicle.Speed"], "rate": 10}],
    )
    headline_bounds: Bounds | None = option(
        None,
        Section.EVALUATION,
        Applies.LIVE,
        jobs="private",
        description="of a private job: each vehicle's value of the headline metric is clamped to "
        "these two; unset: 0 and 1 for names such as accuracy, auc, f1 and r2",
        examples=[[0, 5]],
    )
    release_metrics: Annotated[
        tuple[MetricName, ...], Field(max_length=METRICS_MAX, strict=False)
    ] = option(
        (),
        Section.EVALUATION,
        Applies.LIVE,
        description="metrics that the vehicles' programs read from a release; a version that "
        "lacks one is not released",
        examples=[["threshold"]],
    )

    @model_validator(mode="after")
    def _check(self) -> JobSpecification:
        if self.task is None and self.package is None and self.initial_model is None:
            raise ValueError(
                "give a task or a package, or an initial_model for your own training loops"
            )
        if self.privacy is None and self.record is not None and self.record.wait_days:
            raise ValueError(
                "record.wait_days needs [privacy]: in a plain job, each vehicle waits until it has "
                "recorded enough"
            )
        is_packaged = self.package is not None or self.task is None
        if self.privacy is not None and is_packaged and self.stop_when is not None:
            raise ValueError(
                "stop_when needs metrics while the job runs, which a private job has only if its "
                "task is installed in the cloud"
            )
        return self
