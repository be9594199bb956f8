"""The data of the simulated year, and how its runs are judged."""

import math

import pytest

from hetertrain_bench.harness import Bench
from hetertrain_bench.learning.month import year
from hetertrain_bench.learning.month.year_data import TEST, climate, fleet_driving, kept_by_day
from hetertrain_core.base.errors import TableError


def write_table(folder, vehicles):
    """Write 300 trips of one minute, whose energy is also their temperature."""
    others = "weight_kg,minute,metres,top_kmh,standing_s,gain_j_kg,loss_j_kg"
    rows = (f"{i % vehicles},{i},EV,{i * 7 % 40},{i * 7 % 40}{',1' * 7}\n" for i in range(300))
    path = folder / "trips.csv"
    path.write_text(f"vehicle,trip,kind,temperature,energy_wh,{others}\n{''.join(rows)}")
    return str(path)


def test_a_tables_coldest_trips_fall_in_winter_and_each_is_used_once(tmp_path):
    driving = fleet_driving(write_table(tmp_path, 6), 3, 390, 365, 1)
    drives = [each for own in driving.drives.values() for each in own]
    assert (len(drives), len(driving.drives[TEST])) == (300, 60)
    winter = [30 * float(each.targets) for each in drives if climate(each.day) < 0]
    summer = [30 * float(each.targets) for each in drives if climate(each.day) > 22]
    assert max(winter) < min(summer)
    assert max(each.day for each in driving.recorded(100)) < 100


def test_a_table_with_too_few_vehicles_for_a_year_is_refused(tmp_path):
    with pytest.raises(TableError, match="6 vehicles"):
        year.plan(Bench(directory=tmp_path), write_table(tmp_path, 2))


@pytest.mark.parametrize(("record_days", "oldest"), [(400, -14), (20, 20)])
def test_a_car_thins_its_trips_within_its_owners_limits(record_days, oldest):
    drives = fleet_driving("", 1, 40, 365, 1).drives[0]
    kept = kept_by_day(drives, 40, record_days, record_mib=12.5)[-1]
    assert len(kept) == 10
    assert oldest <= kept[0].day < oldest + 5
    assert kept[-1].day == 39


@pytest.mark.parametrize(
    ("record_days", "winter", "later", "missed"),
    [
        (400, 10.9, [1.0, 2.0], []),
        (400, 11.1, [1.1, 1.0], ["traffic", "winter"]),
        (400, math.nan, [1.0, 2.0], ["winter"]),
        (90, 20.0, [1.0, 2.0], []),
    ],
)
def test_a_missed_or_missing_figure_is_a_failure(record_days, winter, later, missed):
    pooled = {"all_seasons": 10.0, "season": 10.0}
    run = {
        "case": year.PLAIN,
        "data": "table",
        "year": {"record_days": record_days, "seed": 1},
        "pooled": {"winter": pooled | {"day": 1}, "summer": pooled | {"day": 2}},
        "all_seasons": [winter, 10.0],
        "season": [10.0, 10.0],
        "megabytes_by_month_and_car": [[1.0, 2.0], later],
        "release_days": [1],
    }
    assert [each["target"] for each in year.summarise([run])["failures"]] == missed
    quick = year.summarise([run], is_quick=True)["failures"]
    assert [each["target"] for each in quick] == (missed if math.isnan(winter + sum(later)) else [])
