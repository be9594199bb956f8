"""What can be checked of the recipes without a fleet. ``test_quickstart.py`` runs them."""

import re
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.processes.page import Page

RECIPES = sorted(f"recipes/{path.name}" for path in (ROOT / "docs/recipes").glob("*.md"))


@pytest.mark.parametrize("name", RECIPES)
def test_a_recipe_shows_output_and_has_at_most_400_words_with_its_code(name):
    page = Page(name)
    assert any(command.shown for command in page.commands)
    assert sum(bool(re.search(r"\w", word)) for word in page.text.split()) <= 400


@pytest.mark.parametrize("name", RECIPES)
def test_a_recipe_is_listed_and_run(name):
    assert f"]({name})" in Page("index.md").text
    assert f"](docs/{name})" in Page("../README.md").text
    assert f'open("{name}")' in Path(__file__).with_name("test_quickstart.py").read_text("utf-8")
