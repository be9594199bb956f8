"""The defaults that the settings reference gives for a job are those that a job uses."""

import re
from contextlib import suppress

import pytest

from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.schemas.options.option_kinds import Applies
from hetertrain_cloud.schemas.options.privacy_options import STEPS, PrivacyOptions
from hetertrain_core.aggregation.pacing.period import Period
from hetertrain_core.learning.policy import SYNC_PRESETS
from hetertrain_tools.reference import settings

PAGE = "\n\n".join(settings.page()).partition("## Job options")[2]


def shown(policy):
    """Return a policy's column of the table of defaults."""
    table = PAGE.partition("### Defaults of each policy")[2].partition("\n#")[0]
    lines = (line for line in table.splitlines() if line.startswith("| "))
    head, *rows = ([cell.strip(" `") for cell in line.strip("|").split("|")] for line in lines)
    return {row[0]: row[head.index(policy)] for row in rows}


def row(name):
    return next(line for line in PAGE.splitlines() if line.startswith(f"| **`{name}`**"))


def behaviour(**given):
    job = JobOptions(**given)
    timing = job.sync_policy(), job.adaptive_timings(), job.turn_steps(), job.turn_steps_max()
    return *timing, job.strategy_config(), job.weight_policy()


@pytest.mark.parametrize("policy", SYNC_PRESETS)
def test_copying_a_default_of_a_policy_into_a_job_changes_nothing(policy):
    values = {}
    for name, cell in shown(policy).items():
        if name in ("pacing", "compression", "strategy"):
            values[name] = cell
        with suppress(ValueError):
            values[name] = float(cell)
    assert values
    for name, value in values.items():
        assert behaviour(policy=policy, **{name: value}) == behaviour(policy=policy), name


@pytest.mark.parametrize("seconds", [0.4, 1.0, 30.0])
@pytest.mark.parametrize("name", ["sync_seconds", "sync_deadline_seconds", "cut_seconds"])
def test_the_default_deadlines_follow_the_period(name, seconds):
    periods, least = re.fullmatch(r"(\d+) periods?, at least (\d+) s", shown("sap")[name]).groups()
    job = JobOptions()
    used = Period(job.adaptive_timings(), seconds=seconds).applied_to(job.sync_policy())
    assert getattr(used, name) == max(int(periods) * seconds, int(least))


def test_defaults_that_depend_on_the_kind_of_job_say_so():
    assert "job create --task" in row("evaluate_on_nodes")
    assert f"{STEPS} in a private job" in row("pace_steps")
    assert "private job" in row("server_rate")


def test_the_usual_effect_of_a_change_is_stated_once_and_any_other_in_its_row():
    assert PAGE.count(Applies.RESTART.text) == 1
    assert Applies.NEVER.text in row("privacy")
    assert Applies.LIVE.text in row("priority")


def test_each_key_of_the_privacy_table_is_listed_with_its_default():
    table = PAGE.partition("### Privacy options")[2]
    assert re.findall(r"\| \*\*`(\w+)`", table) == list(PrivacyOptions.model_fields)
    assert f"Default: `{PrivacyOptions().clip}`" in row("clip")
