"""The recipe: its form, its names in journals, and the constants that it replaced."""

import ast
import inspect
import json
from dataclasses import asdict, fields, is_dataclass, replace

import numpy as np
import pytest

from hetertrain_cloud.aggregator.journal import new_machine, read_record, repeat, write_record
from hetertrain_cloud.aggregator.upgrade.old_recipes import RECIPES
from hetertrain_core.base.errors import FormatError
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.policy import SYNC_PRESETS, WeightPolicy
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.events import AggregationRecord, Attendance, ConfigRecord
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.storage.notes import seal
from tests.support.builders import SIZE, make_update
from tests.support.cloud.jobs.job_driver import LAYOUT, TENSORS
from tests.support.paths import ROOT

PARTS = [getattr(RECIPE, f.name) for f in fields(RECIPE) if is_dataclass(getattr(RECIPE, f.name))]
UNCLIPPED = RECIPE.vary(weighing={"norm_limit_medians": 1e9})


def test_a_new_number_replaces_an_old_one():
    assert sum(len(fields(part)) for part in PARTS) <= 100


def test_the_formulas_hide_no_number():
    """Only the 2 of a majority may stand in one."""
    nodes = ast.walk(ast.parse(inspect.getsource(algorithm)))
    bodies = (
        each for node in nodes if isinstance(node, ast.FunctionDef) for each in ast.walk(node)
    )
    literals = {each.value for each in bodies if isinstance(each, ast.Constant)}

    assert {each for each in literals if isinstance(each, int | float)} == {0, 1, 2}


def test_a_recipe_that_journals_name_keeps_its_numbers():
    """Give a changed recipe a new name, keep the old one in old_recipes.py, and add a row here."""
    stored = json.loads((ROOT / "tests/golden/recipes.json").read_text())
    found = {
        name: {"weighing": asdict(each.weighing), "server_step": asdict(each.server_step)}
        for name, each in RECIPES.items()
    }

    assert found == stored
    assert RECIPES[RECIPE.name] is RECIPE


def test_a_variation_has_its_own_name_and_refuses_unknown_numbers():
    assert UNCLIPPED.name == "0.11 weighing.norm_limit_medians=1000000000.0"
    assert replace(UNCLIPPED, name=RECIPE.name, weighing=RECIPE.weighing) == RECIPE
    with pytest.raises(TypeError, match="turn_length"):
        RECIPE.vary(schedule={"turn_length": 1})


def machine_of(recipe):
    initial = Checkpoint(0, *LAYOUT.flatten(TENSORS))
    return new_machine(LAYOUT, initial, SYNC_PRESETS["sap"], WeightPolicy(), "run", recipe=recipe)


def train(machine, norms):
    """Make a version of each norm, and return the journal."""
    journal = []
    for norm in norms:
        version, delta = machine.checkpoint.version, np.full(SIZE, norm, np.float32)
        update = make_update("n0", version, delta, base_version=version)
        update = replace(update, layout=LAYOUT.digest, run_id="run")
        journal += machine.handle(update, float(version)).persist
    return journal


def replayed(machine, journal):
    list(repeat(machine, (bytes(write_record(each)) for each in journal), pytest.fail))
    return machine.checkpoint.digest()


def test_a_journal_is_replayed_by_its_recipe_and_continued_by_todays(monkeypatch):
    monkeypatch.setitem(RECIPES, UNCLIPPED.name, UNCLIPPED)  # As if an earlier release had it.
    earlier, today, clipped = machine_of(UNCLIPPED), machine_of(RECIPE), machine_of(RECIPE)
    config = ConfigRecord(earlier.policy, earlier.weights, "run", recipe=UNCLIPPED.name)
    journal = [config, *train(earlier, [0.01, 1.0])]
    train(clipped, [0.01, 1.0])

    assert replayed(today, journal) == earlier.checkpoint.digest() != clipped.checkpoint.digest()

    journal += [today.adopt(today.policy, today.weights, "run"), *train(today, [9.0])]
    names = [each.recipe for each in journal if isinstance(each, AggregationRecord)]
    train(earlier, [9.0])

    assert names == [UNCLIPPED.name, UNCLIPPED.name, RECIPE.name]
    assert replayed(machine_of(RECIPE), journal) == today.checkpoint.digest()
    assert today.checkpoint.digest() != earlier.checkpoint.digest()


def test_a_journal_of_an_unknown_recipe_is_refused():
    journal = train(machine_of(UNCLIPPED), [1.0])

    with pytest.raises(FormatError, match=r"0\.11 weighing"):
        replayed(machine_of(RECIPE), journal)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", AggregationRecord(5, None, None, "0.5")),
        ("3", AggregationRecord(5, 3, None, "0.5")),
        ('3 {"num_active": 7}', AggregationRecord(5, 3, Attendance(7), "0.4")),
        (
            ' {"num_active": 7, "steps": 9}',
            AggregationRecord(5, None, Attendance(7, steps=9), "0.5"),
        ),
    ],
)
def test_the_cuts_of_earlier_releases_get_their_recipes(text, expected):
    assert read_record(b"cut " + seal(text).encode(), 4) == expected
