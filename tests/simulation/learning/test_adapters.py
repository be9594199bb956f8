"""A large model learns over slow links, because only what is beside it travels."""

from __future__ import annotations

from pathlib import Path

import pytest

from hetertrain._task import Node, load_task
from hetertrain_core.learning.tiers import TIERS
from hetertrain_lab.sim.learning.dealing import deal_table
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import simulate
from tests.support.paths import ROOT
from tests.support.tasks.inspected import warnings_of

pytestmark = pytest.mark.slow

EXAMPLE = ROOT / "examples" / "commands"
WHOLE_MODEL_BYTES = 4 * 22_700_000


@pytest.mark.soak
def test_adapters_of_a_language_model_learn_over_half_a_megabit(tmp_path: Path) -> None:
    deal_table(EXAMPLE / "commands.csv", "driver", 2, tmp_path)
    rate = float(TIERS["t1"].rate_bits_per_second)
    scenario = parse_scenario(
        {
            "name": "adapters",
            "seconds": 30.0,
            "evaluation_seconds": 15.0,
            "vehicles": [
                {"count": 2, "step_seconds": (0.5, 0.5), "rate_bits_per_second": (rate, rate)}
            ],
            "learning": {
                "task": str(EXAMPLE / "commands.py"),
                "data_directory": tmp_path,
                "measures_on_nodes": True,
            },
        }
    )
    result = simulate(scenario, 1, is_checked=False)
    (_, first), *_, (_, last) = result.curve()
    assert last > first + 0.1
    assert result.bytes_up + result.bytes_down < WHOLE_MODEL_BYTES / 10
    node = Node(id="car", data_directory=tmp_path / "vehicle-000")
    assert warnings_of(load_task(str(EXAMPLE / "commands.py")), node) == []
