"""How a job option is declared: when a change applies, which jobs take it, and its form section.

The declaration is part of the option's JSON schema. Supervisor, control plane, CLI, console and the
manual's reference read it from there, and keep no lists of options.
"""

from dataclasses import dataclass
from enum import StrEnum
from functools import cache
from typing import Any, Literal

from pydantic import BaseModel, Field

APPLIES_KEY, JOBS_KEY, SECTION_KEY = "x-applies", "x-jobs", "x-section"
Jobs = Literal["all", "plain", "private"]


class Applies(StrEnum):
    """When a change to an option takes effect. None waits for an operator to restart the job."""

    LIVE = "live"
    RESTART = "restart"
    CODE = "code"
    BEGINNING = "beginning"
    NEVER = "never"

    @property
    def text(self) -> str:
        """The same as a sentence."""
        return {
            Applies.LIVE: "A change takes effect within seconds.",
            Applies.RESTART: "A change takes effect within seconds: the job's aggregator restarts, "
            "and loses no work.",
            Applies.CODE: "A change takes effect within seconds, also if the job does not run: "
            "its model becomes a new version, and vehicles move to the new code.",
            Applies.BEGINNING: "A change takes effect only if the job begins with a new model.",
            Applies.NEVER: "It cannot be changed.",
        }[self]


class Section(StrEnum):
    """The parts of a job's form, from the top down."""

    TASK = "task"
    RULES = "rules"
    RECORD = "record"
    EVALUATION = "evaluation"
    END = "end"
    PRIVACY = "privacy"
    MERGING = "merging"
    MORE = "more"


@dataclass(frozen=True, slots=True)
class OptionDeclaration:
    """What ``option`` says of an option beside its type, default and bounds."""

    section: Section
    applies: Applies
    jobs: Jobs


def option(
    default: Any,
    section: Section,
    applies: Applies = Applies.RESTART,
    *,
    jobs: Jobs = "all",
    **field: Any,
) -> Any:
    """Declare a job option, in place of pydantic's ``Field``.

    Args:
        default: its value where a specification leaves it out.
        section: where the console's form shows it. ``END`` is for options that end the job:
            ``release create --wait-seconds`` waits only for a job that has one set.
        applies: with ``RESTART``, the supervisor restarts the aggregator when it changes. Whoever
            uses a ``LIVE`` option must read it from the database each time.
        jobs: the kind of job that takes it; the other kind refuses any value but the default.
        field: the arguments of ``Field``.
    """
    extra = {SECTION_KEY: section.value, APPLIES_KEY: applies.value, JOBS_KEY: jobs}
    return Field(default, json_schema_extra=dict(extra), **field)


def declarations(model: type[BaseModel]) -> dict[str, OptionDeclaration]:
    """Return the declarations of those fields of a model that are job options, by name."""
    extras: dict[str, Any] = {n: f.json_schema_extra for n, f in model.model_fields.items()}
    return {
        name: OptionDeclaration(
            Section(each[SECTION_KEY]), Applies(each[APPLIES_KEY]), each[JOBS_KEY]
        )
        for name, each in extras.items()
        if isinstance(each, dict) and APPLIES_KEY in each
    }


@cache
def names_of(model: type[BaseModel], kind: Applies | Jobs) -> tuple[str, ...]:
    """Return a model's options that apply at this time, or are for this kind of job."""
    return tuple(n for n, each in declarations(model).items() if kind in (each.applies, each.jobs))
