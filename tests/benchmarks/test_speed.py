"""``bench speed`` chooses cases by name, and judges each against its baseline."""

import json
import sys

import pytest

from hetertrain._cli import main
from hetertrain_bench import speed
from hetertrain_bench.harness import Bench
from hetertrain_bench.speed import areas, meter
from hetertrain_core.base.errors import HetertrainError, SettingsError

AREA = """
from hetertrain_bench.speed.case import Case, Cost

def costing(seconds):
    return lambda _: (Cost(cpu_seconds=seconds, memory_mib=30), Cost(cpu_seconds=2, memory_mib=10))

CASES = (
    Case(name="sum", measure=costing(3), cpu_ratio_max=2),
    Case(name="sum-tenfold", measure=costing(60), tenfold_of="sum", memory_ratio_max=2),
    Case(name="other", measure=costing(None), cpu_ratio_max=2),
)
"""


@pytest.fixture
def toy_area(tmp_path, monkeypatch):
    (tmp_path / "toy.py").write_text(AREA)
    monkeypatch.setattr(areas, "__path__", [str(tmp_path)])


@pytest.mark.usefixtures("toy_area")
def test_cases_are_judged_by_their_ratios_and_their_growth(capsys):
    assert main(["bench", "speed", "--json"]) == 0
    results = json.loads(capsys.readouterr().out)["results"]
    assert [row["cpu_ratio"] for row in results["toy"]] == [1.5, 30, None]
    assert [(each["case"], each["target"], each["measured"]) for each in results["failures"]] == [
        ("toy/sum-tenfold", "memory_ratio", 3),
        ("toy/sum-tenfold", "growth", 20),
        ("toy/other", "cpu_ratio", None),
    ]


@pytest.mark.usefixtures("toy_area")
def test_only_the_named_cases_run(capsys):
    assert main(["bench", "speed", "--only", "toy/sum*"]) == 0
    shown = capsys.readouterr().out
    assert "toy/sum-tenfold" in shown
    assert "toy/other" not in shown


@pytest.mark.usefixtures("toy_area")
@pytest.mark.parametrize(("pattern", "choices"), [("toys", "toy"), ("toy/mean", "sum, sum-")])
def test_an_unknown_name_is_refused_with_the_known_ones(pattern, choices):
    with pytest.raises(SettingsError, match=f"choose from {choices}"):
        speed.select([pattern])


def test_a_commands_memory_is_its_own_and_includes_its_orphans(tmp_path):
    orphan = "import os\nif not os.fork(): held = b'x' * 2**26"
    small = meter.cost_of_command(sys.executable, "-c", "print(1)", directory=tmp_path)
    large = meter.cost_of_command(sys.executable, "-c", orphan, directory=tmp_path)
    assert small.memory_mib < 64 < large.memory_mib


def test_a_command_that_fails_gives_its_output_and_no_figure(tmp_path):
    with pytest.raises(HetertrainError, match="no such job"):
        meter.cost_of_command(sys.executable, "-c", "exit('no such job')", directory=tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "predictions/replay",
        "predictions/class-calibration",
        "privacy/long-report",
        "privacy/batch",
        "queries/csv",
        "queries/parquet",
        "queries/recordings",
        "recording/archive",
        "releases/retry",
        "releases/interface",
    ],
)
def test_a_case_does_its_work_beside_its_baseline(name, tmp_path):
    costs = speed.select([name])[name].measure(Bench(directory=tmp_path, is_quick=True))
    assert None not in [each.cpu_seconds for each in costs]
