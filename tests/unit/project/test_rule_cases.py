"""Each learning rule keeps a case that can run. ``script/soak rules`` runs them."""

import re

import pytest

from hetertrain_core.learning import algorithm
from hetertrain_core.learning.recipe import RECIPE
from tests.support.simulation.rules.__main__ import PAGE, row
from tests.support.simulation.rules.cases import CASES, FIGURES
from tests.support.simulation.rules.gains import Runs, pays
from tests.support.simulation.rules.switches import edit, numbers
from tests.support.simulation.rules.table import ALL


@pytest.mark.parametrize("rule", ALL, ids=lambda rule: rule.name)
def test_a_rule_has_a_case_and_switches_that_fit_the_source(rule):
    assert rule.case in CASES
    assert rule.figure in FIGURES
    assert rule.switches
    for switch in rule.switches:
        with switch():
            pass


def test_the_page_has_each_rule_once_with_its_case():
    found = re.findall(r"^\| (?!rule \|)(.+?) \| (.+?) \|", PAGE.read_text(), re.MULTILINE)
    assert found == [(rule.name, rule.case) for rule in ALL]
    assert len(dict(found)) == len(found)


def test_a_switch_ends_with_its_context():
    rules = RECIPE.schedule
    with numbers("schedule", turn_steps=3)(), edit(algorithm.are_together, "2 * able", "able")():
        assert (rules.turn_steps, algorithm.are_together(3, 4)) == (3, False)
    assert (rules.turn_steps, algorithm.are_together(3, 4)) == (8, True)


def test_an_edit_of_a_text_that_is_gone_is_refused():
    with pytest.raises(LookupError, match="are_together"), edit(algorithm.are_together, "?", "")():
        pass


def test_finished_runs_are_compared_by_seed_and_not_made_again(tmp_path, monkeypatch):
    [rule] = (each for each in ALL if each.name == "turns are long")

    def case(seed):
        is_on = RECIPE.schedule.turn_steps_max > 0
        return {"error": 1 if is_on else 1 + seed / 100, "steps": 150 if is_on else 100}

    monkeypatch.setitem(CASES, rule.case, case)
    ratios = Runs(tmp_path).ratios(rule.case, [rule], [1, 3, 20])
    monkeypatch.delitem(CASES, rule.case)

    assert Runs(tmp_path).ratios(rule.case, [rule], [1, 3, 20]) == ratios
    assert row(rule, ratios).endswith("| +3.0 % | +1.0 % to +20 % | steps +50 % |")
    assert pays(ratios["error"])
    assert not pays(ratios["steps"])
