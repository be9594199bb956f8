"""The runner that benchmarks share: cases, seeds, progress, medians and targets."""

import json
from importlib import import_module
from math import inf, isnan, nan
from operator import mul

import pytest

from hetertrain import _cli
from hetertrain_bench import multi_machine
from hetertrain_bench.cli import BENCHES
from hetertrain_bench.harness import Bench, Target, median, missed
from hetertrain_bench.learning import faults, rivals, roads, speedup, strategies
from hetertrain_bench.learning.month import degradation, year
from hetertrain_core.base.errors import SettingsError
from tests.support.paths import ROOT


@pytest.mark.parametrize("is_parallel", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_each_case_gets_its_results_in_the_order_of_the_seeds(tmp_path, is_parallel):
    shares = []
    bench = Bench(directory=tmp_path, is_parallel=is_parallel, on_progress=shares.append)
    found = bench.part(0.5, 1.0).run_cases(mul, [("b",), ("a",)], (2, 1))
    assert list(found.items()) == [(("b",), ["bb", "b"]), (("a",), ["aa", "a"])]
    assert shares == [0.625, 0.75, 0.875, 1.0]


@pytest.mark.parametrize(
    ("is_quick", "given", "chosen"),
    [(False, (), (1, 2)), (True, (), (1,)), (False, (0,), (0,)), (True, (8, 7), (8, 7))],
)
def test_the_users_seeds_replace_the_benchmarks_own(tmp_path, is_quick, given, chosen):
    assert Bench(directory=tmp_path, is_quick=is_quick, seeds=given).choose_seeds((1, 2)) == chosen


def test_a_median_hides_no_missing_seed_and_counts_one_that_never_finished():
    assert isnan(median([]))
    assert isnan(median([nan, 1.0, 2.0]))
    assert median([inf, 1.0, 2.0]) == 2.0


@pytest.mark.parametrize("row", [{}, *({"x": value} for value in (None, nan, inf, -inf))])
@pytest.mark.parametrize("target", [Target(at_least=1), Target(at_most=1)])
def test_a_figure_that_is_missing_or_not_finite_misses_its_target(row, target):
    assert [(each["target"], each["limit"]) for each in missed(row, {"x": target}, "")] == [
        ("x", 1)
    ]


class PlannedError(Exception):
    """Ends a benchmark when it hands its first jobs to the runner."""


@pytest.mark.parametrize(
    ("name", "place"),
    [
        *((name, -1) for name in ("faults", "privacy", "private-fleets", "strategies")),
        *((name, -2) for name in ("poison", "wire")),
        ("month", 2),
    ],
)
def test_a_benchmark_runs_the_seeds_that_it_is_given(name, place, tmp_path, monkeypatch):
    def stop(_bench, _function, jobs):
        if not jobs:  # A part needs data that this machine may lack.
            return iter(())
        raise PlannedError({job[place] for job in jobs})

    monkeypatch.setattr(Bench, "_run", stop)
    module = import_module(f"hetertrain_bench.{BENCHES[name]}")
    with pytest.raises(PlannedError) as planned:
        module.run(Bench(directory=tmp_path, is_quick=True, seeds=(14, 15)))
    assert planned.value.args == ({14, 15},)


def test_the_parts_of_a_benchmark_take_its_seeds(tmp_path):
    bench = Bench(directory=tmp_path, seeds=(14, 15))
    assert {each.seed for _, each, _ in year.plan(bench, "")} == {14, 15}
    assert {seed for seed, *_ in degradation.plan(bench)} == {14, 15}
    assert {seed for _, seed in faults.jobs(is_quick=False, seeds=bench.seeds)} == {14, 15}
    assert rivals.Contest(bench, {})._seeds == (14, 15)


def test_a_site_forecasts_the_roads_with_each_seed(tmp_path, monkeypatch):
    monkeypatch.setattr(roads, "measure", lambda _data, seed, **_: {"fleet": seed})
    monkeypatch.setattr(multi_machine, "isolation_problem", str)
    monkeypatch.setattr(multi_machine, "MODELS", ())
    monkeypatch.setattr(multi_machine, "_job", lambda _directory: {})
    monkeypatch.setattr(multi_machine, "summary", lambda _steps, _pinned, _job, *rows, **_: rows)
    assert multi_machine.run(Bench(directory=tmp_path)) == ({"fleet": roads.SEED},)
    found = multi_machine.run(Bench(directory=tmp_path, seeds=(12, 13)))
    assert found == ({"seed": 12, "fleet": 12}, {"seed": 13, "fleet": 13})


def test_the_command_passes_its_seeds_on_and_reports_them(capsys, monkeypatch):
    monkeypatch.setattr(strategies, "final", lambda _task, _policy, seed, **_: seed)
    assert _cli.main(["bench", "strategies", "--quick", "--seeds", "9,0,7", "--json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert document["settings"] == {"quick": True, "seeds": [9, 0, 7]}
    assert document["results"]["fedavg"]["digits_sap"] == 7


@pytest.mark.parametrize("seeds", ["", "1,", "1,1", "-1", "1-3", "1.5", str(2**32)])
def test_the_command_refuses_what_is_no_list_of_different_seeds(seeds, capsys):
    with pytest.raises(SystemExit) as end:
        _cli.main(["bench", "tables", f"--seeds={seeds}"])
    assert (end.value.code, "--seeds:" in capsys.readouterr().err) == (2, True)


def test_seeds_that_could_not_take_effect_are_refused(capsys, tmp_path):
    assert _cli.main(["bench", "tables", "--seeds", "1"]) != 0
    assert "no seeds to choose" in capsys.readouterr().err
    with pytest.raises(SettingsError, match="at most 9"):
        speedup.run(Bench(directory=tmp_path, seeds=tuple(range(10))))


@pytest.mark.slow
def test_the_manual_lists_the_benchmarks_that_take_seeds():
    page = (ROOT / "docs/experiments/README.md").read_text(encoding="utf-8")
    listed = page.partition("The benchmarks `")[2].partition("take the flag")[0].split("`")[::2]
    modules = {name: import_module(f"hetertrain_bench.{to}") for name, to in BENCHES.items()}
    assert listed == sorted(name for name, module in modules.items() if hasattr(module, "SEEDS"))
