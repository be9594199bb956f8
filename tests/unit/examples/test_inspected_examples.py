"""The examples that bring their own data, and that no tutorial rehearses."""

import runpy

from hetertrain._task import Node, load_task
from hetertrain_lab.sim.learning.dealing import deal_table
from tests.support.paths import ROOT
from tests.support.tasks.inspected import warnings_of

EXAMPLES = ROOT / "examples"


def test_the_depot_example_trains_without_a_warning():
    assert warnings_of(runpy.run_path(str(EXAMPLES / "depot/task.py"))["NextStop"]()) == []


def test_the_range_example_trains_without_a_warning(tmp_path):
    deal_table(EXAMPLES / "range/trips.csv", "vehicle", 2, tmp_path)
    node = Node(id="car", data_directory=tmp_path / "vehicle-000")
    assert warnings_of(load_task(str(EXAMPLES / "range/range.py")), node) == []
