"""``try --days`` names a split that growing data changes."""

import re

import pytest

from hetertrain import try_task
from hetertrain_lab.trial.checks.growth import growth_warnings
from hetertrain_lab.trial.checks.probe import probe_task
from hetertrain_lab.trial.data import from_table
from hetertrain_lab.trial.process_state import importable, restored_state
from hetertrain_lab.trial.settings import TrialSettings
from tests.support.plugins.marks import with_soak
from tests.support.tasks.splits import AUGMENTED, table, write_task

pytestmark = pytest.mark.usefixtures("blank_plots")

BY_TORCH = "[rows[part.indices] for part in random_split(rows, [0.75, 0.25])]"
SAMPLED = "by_trip(rows)[0], train_test_split(by_trip(rows)[1], test_size=0.5)[0]"
MOVING = (
    BY_TORCH,
    "train_test_split(rows)",
    "train_test_split(rows, random_state=0)",
    "scaled(*train_test_split(rows, random_state=0))",
)
STAYING = (
    "by_trip(rows)",
    "cut(rows)",
    "scaled(*by_trip(rows))",
    "scaled(*cut(rows))",
    "rows, rows",
)


@pytest.fixture
def warnings_of(tmp_path):
    def grown(split, more="", levels=0):
        table(2, levels=levels).to_csv(file := tmp_path / "data.csv", index=False)
        with restored_state(), importable(write_task(tmp_path, split, more)) as task:
            settings = TrialSettings(task=task, data=file, by="car", directory=tmp_path, days=3)
            probe = probe_task(settings, from_table(file, "car", 2, tmp_path / "d"))
            return list(map(str, growth_warnings(probe)))

    return grown


@pytest.mark.variations
@pytest.mark.parametrize(
    ("split", "more"), [*((each, "") for each in MOVING), (BY_TORCH, AUGMENTED)]
)
def test_a_random_split_is_named_with_the_count_and_the_remedy(split, more, warnings_of):
    (warning,) = warnings_of(split, more)
    assert 20 < int(re.search(r"(\d+) of the 100 held-out rows", warning)[1]) < 55  # About 3 in 8.
    assert 'is_held_out(row["trip"])' in warning


@pytest.mark.combinations
@pytest.mark.slow
@pytest.mark.parametrize("levels", [0, 12])
@pytest.mark.parametrize("split", STAYING)
def test_a_split_by_trip_or_by_time_gets_no_warning(split, levels, warnings_of):
    assert warnings_of(split, levels=levels) == []


@pytest.mark.variations
@pytest.mark.parametrize("split", with_soak([*STAYING, SAMPLED], *STAYING[2:]))
def test_augmented_rows_of_such_a_split_get_no_warning(split, warnings_of):
    assert warnings_of(split, AUGMENTED) == []


@pytest.mark.forks_tasks
@pytest.mark.slow
def test_a_trial_over_days_warns_of_it(tmp_path):
    task = write_task(tmp_path, BY_TORCH)
    options = {"by": "car", "days": 1, "minutes_a_day": 2, "step_seconds": 1.0, "skip_export": True}
    result = try_task(task, table(2), skip_forecast=True, **options)
    assert any("is_held_out(" in each for each in result.warnings)
