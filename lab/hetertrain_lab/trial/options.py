"""The job options that a trial's fleet can take: those that decide how it trains."""

from collections.abc import Mapping
from typing import Any

from pydantic import ValidationError

from hetertrain._task.failures import describe
from hetertrain_cloud.schemas.options.job_options import PRESET_OPTIONS, JobOptions
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.text import printable, suggestion

NAMES = (
    "policy",
    "strategy",
    "server_rate",
    "compression",
    "pacing",
    "fix_batch_norm",
    "shared_moment",
    "class_offset",
    *PRESET_OPTIONS,
)
STRATEGY_OPTION = "strategy_options."
"""The prefix of a strategy's hyperparameter, as in ``strategy_options.proximal_mu``."""


def is_job_option(name: str) -> bool:
    """Tell whether a job has an option of this name, even one that a trial does not take."""
    return name.partition(".")[0] in JobOptions.model_fields


def read_options(given: Mapping[str, Any]) -> dict[str, Any]:
    """Convert options from the command line to a scenario's ``job`` table.

    Raises:
        SettingsError: an option cannot take effect in a trial, or a job would be refused with it.
    """
    plain: dict[str, Any] = {}
    for name, value in given.items():
        if name.startswith(STRATEGY_OPTION):
            plain.setdefault("strategy_options", {})[name.removeprefix(STRATEGY_OPTION)] = value
        elif name in NAMES:
            plain[name] = value
        else:
            hint = suggestion(name, NAMES) or f"; use {', '.join(NAMES)} or {STRATEGY_OPTION}NAME"
            raise SettingsError(f"try does not take the job option {printable(name)}{hint}")
    try:
        options = JobOptions(**plain)
    except ValidationError as error:
        first = error.errors()[0]
        where, problem = ".".join(map(str, first["loc"])), first["msg"]
        text = f"job option {where}: {problem.removeprefix('Value error, ')}"
        raise SettingsError(printable(text)) from error
    try:
        if (strategy := options.strategy_config()).is_custom:
            strategy.build()
    except Exception as error:  # the user's code may raise anything
        raise SettingsError(f"strategy {options.strategy}: {describe(error)}") from error
    return options.model_dump(include=set(plain))
