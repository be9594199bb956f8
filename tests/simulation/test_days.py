"""Fleets whose ignition goes on and off, and the benchmark of their month."""

import json
import math
from functools import partial
from pathlib import Path

import pytest
import torch

from hetertrain_bench.harness import Bench
from hetertrain_bench.learning.month import benchmark, degradation, run, year
from hetertrain_bench.learning.month.tasks import INPUTS, CityDrivingTask, WideDrivingTask
from hetertrain_cloud.forecast.schedule import DAY_SECONDS
from hetertrain_core.base.errors import SettingsError, TableError
from hetertrain_lab.driving import DrivingTask
from hetertrain_lab.reports.simulation_report import result_rows
from hetertrain_lab.sim import write_meter
from hetertrain_lab.sim.learning.trainers import Lesson
from hetertrain_lab.sim.network import VirtualLink
from hetertrain_lab.sim.scenario import Learning, parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory, simulate
from hetertrain_vehicle.driver.driver import VehicleDriver

pytestmark = pytest.mark.forks_tasks

DRIVING = "hetertrain_lab.driving:DrivingTask"


def scenario(schedule=None, cars=None, **more):
    """Three cars with four short trips each, in half an hour."""
    schedule = {"minutes_a_day": 1, "trips_a_day": 4, "hours": (0, 0.5)} | (schedule or {})
    group = {"count": 3, "step_seconds": (0.2, 0.5), "schedule": schedule} | (cars or {})
    plain = {"name": "days", "vehicles": [group], "learning": {"arrives": True, "drift": 0.5}}
    return parse_scenario(plain | ({} if "days" in more else {"seconds": 1800}) | more)


@pytest.fixture
def directory():
    with memory_directory() as made:
        yield made


@pytest.mark.slow
@pytest.mark.variations
@pytest.mark.parametrize(
    "plan",
    [
        scenario({"never_together": True}),
        scenario({"wifi_share": 0.5, "wifi_minutes": 0.2}),
        scenario(cars={"crash_seconds": 20, "outage_share": 0.2, "disk_seconds": (0.01, 1)}),
        scenario(cars={"roam_seconds": 20}, gateways={"count": 2}, cloud={"crash_seconds": 300}),
    ],
    ids=["in turns", "wifi", "troubles", "gateways"],
)
def test_promises_hold(plan):
    assert simulate(plan, 1).versions > 0


@pytest.mark.slow
def test_a_seed_repeats():
    first, second = (simulate(scenario(), 1, is_checked=False) for _ in range(2))
    assert (first.model_digest, first.bytes_up) == (second.model_digest, second.bytes_up)


def test_ignition_off_is_a_power_cut_without_warning(directory, monkeypatch):
    monkeypatch.delattr(VehicleDriver, "keep_progress")
    monkeypatch.delattr(VehicleDriver, "close")
    fleet = SimulatedFleet(scenario(), 1, directory, is_checked=False)
    assert fleet.run().crashes == 0
    assert all(car.driver.store.lost_power and car.num_starts == 4 for car in fleet.vehicles)


def test_counts_cover_all_lives(monkeypatch):
    links, connect = set(), VirtualLink.connect
    monkeypatch.setattr(VirtualLink, "connect", lambda it: (links.add(it), connect(it)))
    result = simulate(scenario(), 1, is_checked=False)
    assert len(links) == 1 + 3 * 4
    assert result.bytes_up == sum(link.bytes_up for link in links if link.client_id != "cloud")
    assert result.steps == sum(usage.steps for usage in result.vehicles.values())


def test_a_car_that_never_finds_wifi_has_no_traffic_and_builds_no_trainer(monkeypatch):
    monkeypatch.setattr(Lesson, "learner", lambda *_: pytest.fail("a trainer was built"))
    result = simulate(scenario({"wifi_share": 0}), 1, is_checked=False)
    assert result.bytes_up == result.bytes_down == 0


def test_a_parked_car_has_no_events_whatever_its_troubles(directory):
    plan = scenario({"parked_share": 1}, {"crash_seconds": 5, "outage_share": 0.5})
    fleet = SimulatedFleet(plan, 1, directory)
    fleet.vehicles[0].join()
    fleet.vehicles[0].begin_troubles()
    assert not fleet.clock.step(30 * DAY_SECONDS)


@pytest.mark.skipif(not Path(write_meter.COUNTERS).exists(), reason="needs Linux's counters")
def test_a_write_counts_once_and_for_its_own_car(directory):
    car, other, _ = SimulatedFleet(scenario(), 1, directory).vehicles
    car.stay_on()
    before = car.usage().bytes_written
    other.stay_on()
    car.act(lambda: car.act(lambda: (car.directory / "file").write_bytes(bytes(1234))))
    assert car.usage().bytes_written == before + 1234


def test_writes_that_cannot_be_measured_are_not_zero(monkeypatch, tmp_path):
    monkeypatch.setattr(write_meter, "COUNTERS", tmp_path / "missing")
    assert simulate(scenario(), 1, is_checked=False).bytes_written is None


def test_each_start_has_the_same_seed_and_another_order():
    lesson = Lesson(Learning(task=DRIVING), 5, 1)
    trainers = [lesson.learner(0, life) for life in (1, 2, 3)]
    assert len({trainer.node.seed for trainer in trainers}) == 1
    assert len({trainer.step() for trainer in trainers}) == 3


@pytest.mark.slow
def test_quality_is_measured_each_midnight_and_shown_in_days():
    result = simulate(
        scenario(days=2, learning={"task": DRIVING, "arrives": True}), 1, is_checked=False
    )
    assert [at / DAY_SECONDS for at, _ in result.curve()] == [0, 1, 2]
    assert ("virtual days", "2.0") in result_rows(result)[2]


class Fixed(DrivingTask):
    def examples(self, _node):
        return 5


def test_a_task_whose_data_cannot_arrive_is_refused():
    with pytest.raises(SettingsError, match="label 'arrived'"):
        Lesson(Learning(task=f"{__name__}:Fixed", arrives=True), 5, 1)


def test_the_city_holds_the_same_windows_as_the_pilot():
    city, pilot = (
        torch.cat([task.all_examples(node)[1] for node in Learning().nodes(count, 1)]).sort()[0]
        for task, count in ((CityDrivingTask(), 300), (DrivingTask(), 10))
    )
    assert torch.equal(city, pilot)


def test_the_wide_model_has_404_kilobytes():
    assert round(sum(p.nbytes for p in WideDrivingTask().model(None).parameters()), -3) == 404_000


def test_a_missing_day_is_never_good():
    assert (run.worst([1, 2], 1), run.worst([1, 2], -1)) == (1, 2)
    assert math.isnan(run.worst([1, math.nan], 1))
    assert math.isnan(run.worst([], 1))


def test_the_benchmark_refuses_a_wrong_table_before_it_runs(tmp_path):
    (tmp_path / "t.csv").write_text("a,b\n1,2\n")
    with pytest.raises(TableError, match="vehicle"):
        benchmark.run(Bench(directory=tmp_path, table=tmp_path / "t.csv"))


@pytest.mark.soak
def test_the_benchmark_reports_its_figures_and_keeps_each_run(tmp_path, monkeypatch):
    rows = (f"{i % 4},{i},ICE,{i % 7}{',1' * len(INPUTS)}\n" for i in range(40))
    table = tmp_path / "t.csv"
    table.write_text(f"vehicle,trip,kind,fuel_ml,{','.join(INPUTS)}\n{''.join(rows)}")
    for fleet in benchmark.FLEETS:
        monkeypatch.setitem(benchmark.FLEETS, fleet, 2)
        monkeypatch.setitem(benchmark.QUICK_DAYS, fleet, 1)
    cars = {"vehicles": [{"count": 2, "schedule": {"minutes_a_day": 0.2}}]}
    monkeypatch.setattr(benchmark, "run_one", partial(run.run_one, changes=cars))
    monkeypatch.setattr(benchmark, "QUICK_POOLED_STEPS", 20)
    monkeypatch.setattr(year, "QUICK_POOLED_STEPS", 20)
    monkeypatch.setattr(year, "QUICK", {"cars": 4, "year_days": 6, "days": 6})
    monkeypatch.setattr(benchmark.race, "DEBIAN_DIRECTORY", tmp_path)
    monkeypatch.setattr(degradation, "QUICK_FLEETS", 1)
    monkeypatch.setattr(Bench, "run_all", lambda _, do, jobs: (do(*job) for job in jobs))
    found = benchmark.run(Bench(directory=tmp_path, is_quick=True, table=table))
    for row in (found["pilot"], found["city"], *found["other_tasks"]):
        assert all(math.isfinite(row[key]) for key in ("quality", "quality_pooled", "worst_late"))
    plain, evaluated = (row["megabytes_per_node_month"] for row in found["pilot_404kb"])
    assert 0 < plain < evaluated
    lines = Path(found["report"]).with_name("runs.jsonl").read_text().splitlines()
    assert len([json.loads(line) for line in lines]) == 8
    assert [row["data"] for row in found["year"]] == ["generated", "table"]
    assert all(row["releases"] and math.isfinite(row["summer"]) for row in found["year"])
    assert "traffic" in {each["target"] for each in found["failures"]}, "six days show nothing"
    assert [row["data"] for row in found["releases"]] == ["generated", "generated trips", "table"]
    assert "dataset-fashion-mnist" in found["race_left_out"]
    assert found["shadow_cost"][0]["added_megabytes"] > 0
    assert Path(found["report"]).with_name("year_table_season.png").exists()
