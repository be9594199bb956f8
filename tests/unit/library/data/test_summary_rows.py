"""Totals and other summaries are no data, and data that only resembles them is kept."""

import random

import pandas as pd
import pytest

from hetertrain import read_log, read_table
from hetertrain._data.skipped import listening
from hetertrain_core.base.errors import TableError
from hetertrain_lab.sim.learning.dealing import deal_table

pytestmark = pytest.mark.filterwarnings("ignore:.*skipped")
HEAD, ROWS = "trip,km,litres", [f"t{n},{10 + n},{1 + n / 10:.1f}" for n in range(8)]
NAMES = ["Ann,12,1.1", "Bob,31,2.9", "Cy,17,1.4", "Di,25,2.3", "Ed,44,3.8"]
BRANDS = ["Shell,41.5,70.2", "Aral,35.1,61.0", "Esso,47.9,80.3", "BP,38.2,66.4"]
CARS = ["a,t1,10", "a,t2,14", "a,t3,17", "b,t4,21", "b,t5,12"]
NUMBERS = [row[1:] for row in ROWS]


def saved(folder, lines, name="trips.csv"):
    (path := folder / name).write_text("".join(f"{each.lstrip('!')}\n" for each in lines), "utf-8")
    return path


def kept(path, **options):
    return [",".join(row.values()) for row in read_table(path, **options)]


# A row that starts with "!" is a summary.
TABLES = {
    "total and average": [*ROWS, "!Total,108,10.8", "!Average,13.5,1.35"],
    "average and total": [*NAMES, "!Average,25.8,2.3", "!Total,129,11.5"],
    "average alone": [*NAMES, "!Mittelwert,25.8,2.3"],
    "a weighted average below the total": [*NAMES, "!Total,129,11.5", "!Avg,28.1,2.61"],
    "extremes": [*NAMES, "!Min,12,1.1", "!Max,44,3.8"],
    "a whole footer": [*NAMES, "!Count,5,5", "!Max,44,3.8", "!Median,25,2.3", "!Total,129,11.5"],
    "on top": ["!Total,129,11.5", "!Mean,25.8,2.3", *NAMES],
    "sorted in": [*NAMES[:3], "!Total,129,11.5", *NAMES[3:]],
    "subtotals": [*NAMES[:2], "!Total,43,4.0", *NAMES[2:], "!Total,86,7.5"],
    "subtotals above": ["!Total,43,4.0", *NAMES[:2], "!Total,86,7.5", *NAMES[2:]],
    "subtotals and their total": [
        *(*NAMES[:2], "!Total,43,4.0", *NAMES[2:], "!Total,86,7.5", "!Total,129,11.5")
    ],
    "a subtotal of one row": [NAMES[0], "!Total,12,1.1", *NAMES[1:], "!Total,117,10.4"],
    "averages of groups": [
        *(*NAMES[:2], "!Total,43,4.0", "!Average,21.5,2.0"),
        *(*NAMES[2:], "!Total,86,7.5", "!Average,28.67,2.5"),
    ],
    "a spreadsheet's": [*CARS[:3], "!a Total,,41", *CARS[3:], "!b Total,,33", "!Grand Total,,74"],
    "in the second column": [*CARS[:3], "!a,Summe,41", *CARS[3:], "!b,Summe,33"],
    "all at the end": [*CARS, "!a,Total,41", "!b,Total,33"],
    "with more words": [*NAMES, "!Total (5 trips):,129,11.5"],
    "unnamed": [*ROWS, "!,108,10.8"],
    "unnamed, of one column": [*ROWS, "!,108,"],
    "unnamed, with means": [*ROWS, "!,108,10.8", "!,13.5,1.35"],
    "unnamed subtotals": [*NAMES[:2], "!,43,4.0", *NAMES[2:], "!,86,7.5", "!,129,11.5"],
    "unnamed, with a key": [*CARS[:3], "!a,,41", *CARS[3:], "!b,,33"],
    "only numbers": [*NUMBERS, "!28,108,10.8"],
    "an unknown word": [*NAMES, "!Fleet,129,11.5"],
    "of rounded values": [*NAMES, "!Total,130,11.4"],
    "with a ratio": [*NAMES, "!Total,129,2.47"],
    "outdated, among numbers": [*ROWS, "!Total,90,9.1"],
    "with units": ["Ann,12 km,0:30", "Bob,31 km,1:45", "!Total,43 km,2:15"],
    "negative": ["Ann,-12.5,1", "Bob,31.25,2", "Cy,-40,4", "!Total,-21.25,7"],
    "below a brand": [*BRANDS[:2], "Total,40.0,68.1", *BRANDS[2:], "!Total,202.7,346.0"],
    "below Max": [*NAMES, "Max,20,1.9", "!Total,149,13.4"],
    "a footer with unknown words": [*ROWS, "!Mean,13.5,1.35", "!Spread,7,0.7"],
    "subtotals with names": [*NAMES[:3], "!May,60,5.4", *NAMES[3:], "!June,69,6.1"],
    "long groups with names": [
        *(*NAMES * 6, "!Week 1,774,69.0", *NAMES * 5, "!Week 2,645,57.5", "!Total,1419,126.5")
    ],
    "a pivot table": [
        *("!Golf,60,5.4", *NAMES[:3], "!Polo,69,6.1", *NAMES[3:], "!Up,12,1.1", NAMES[0]),
        "!Grand Total,141,12.6",
    ],
    "carried forward": [*NAMES[:3], "!Carried forward,60,5.4", *NAMES[3:], "!Total,129,11.5"],
    "lowest and highest": [*NAMES, "!Total,129,11.5", "!Lowest,12,1.1", "!Highest,44,3.8"],
    "groups by chance": ["a,1,7", "b,2,5", "c,3,6", "d,2,9", "e,2,4", "f,4,8"],
    "a brand among numbered ones": ["A1,40,7", "A2,35,6", "Total,42,8", "A3,38,7", "Total,31,5"],
    "a brand last": [*BRANDS, "Total,44.0,75.5"],
    "a brand first": ["Total,54.0,95.5", *BRANDS],
    "a brand twice": [*BRANDS[:2], "Total,76.6,99.0", *BRANDS[2:], "Total,30.0,52.5"],
    "a brand with more words": [*BRANDS, "Total Access,44.0,75.5"],
    "a category": ["minor,2,300", "total,1,15000", "partial,3,900", "total,2,21000"],
    "Max drives furthest": [*NAMES, "Max,90,8.1"],
    "Max ties": ["Ann,10,4", "Bob,30,4", "Max,30,4"],
    "Min": [*NAMES, "Min,9,0.8"],
    "a rating": ["Poor,1,7", "Fair,2,9", "Average,3,12", "Good,4,8", "Great,5,3"],
    "a sum by chance": ["a,1,2", "b,2,3", "c,3,5"],
    "a sum by chance, in numbers": ["1,10,2", "2,20,3", "3,30,5"],
    "a sum by chance, of a series": ["t1,12.5,1", "t2,30.1,2", "t3,22.3,2", "t4,64.9,5"],
    "a sum by chance, without a name": ["a,1,7", "b,2,5", ",3,6"],
    "zeros": ["a,0,0", "b,0,0", "c,0,0", ",0,0"],
    "one value among zeros": ["a,0,0", "b,57.5,3.2", "c,0,0", ",57.5,3.2"],
    "doubling": [f"{2**n},{2**n},1" for n in (0, *range(20))],
    "a missing name": [*NAMES, ",28,2.5"],
    "an outlier": [*NAMES, "Flo,900,80.5"],
    "names of quantities": ["Speed,50,1", "Total distance,18334,1", "Average speed,43,1"],
}
WORDS = (
    "TOTAL: Totals Sub-total Gesamtergebnis Zwischensumme Totale Totaal Итого Razem Celkem Toplam "
    "Yhteensä Összesen 合計 总计 합계 Σ All المجموع"
)
TABLES |= {word: [*NAMES[:2], f"!{word},43,4.0"] for word in [*WORDS.split(), "Total général"]}


@pytest.mark.variations
@pytest.mark.parametrize("name", TABLES)
def test_only_data_is_returned_and_summaries_are_counted(tmp_path, name):
    lines, reports = TABLES[name], []
    data = [each for each in lines if not each.startswith("!")]
    with listening(reports.append):
        assert kept(saved(tmp_path, [HEAD, *lines])) == data
    assert [each.rows for each in reports] == [len(lines) - len(data)]


@pytest.mark.parametrize(
    "lines",
    [
        [*NAMES, "Total,150,14.0"],
        ["Shell,A,40", "Aral,B,35", "Esso,C,38", "BP,C,31", "Total,,36.4"],
        ["a,10,1", "b,20,2", ",30,3"],
        ["Good,3,1", "Poor,1,1", "Average,2,1"],
        [*NAMES, "Average,28.1,2.61"],
    ],
)
def test_a_doubtful_row_is_an_error_that_an_argument_settles(tmp_path, lines):
    path = saved(tmp_path, [HEAD, *lines])
    with pytest.raises(TableError, match=f"line {len(lines) + 1}: .* summaries='skip'"):
        read_table(path)
    assert (kept(path, summaries="skip"), kept(path, summaries="keep")) == (lines[:-1], lines)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_random_data_loses_no_row_but_its_total(tmp_path, seed):
    rng = random.Random(seed)
    for _ in range(25):
        names = ["Shell", "Total", "Aral", "Max", "Esso", "BP", "Average", ""]
        top = rng.choice([60, 500])
        rows = [
            (rng.choice(names), rng.randint(5, top), rng.randint(10, 900) / 10)
            for _ in range(rng.choice([40, 150]))
        ]
        lines = [",".join(map(str, row)) for row in rows]
        total = f"Total,{sum(row[1] for row in rows)},{sum(row[2] for row in rows):.1f}"
        assert kept(saved(tmp_path, [HEAD, *lines, *[total] * (seed % 2)])) == lines


@pytest.mark.parametrize("kind", ["csv", "parquet"])
def test_the_summaries_of_pandas_reach_neither_tasks_nor_simulated_vehicles(tmp_path, kind):
    frame = pd.DataFrame({"km": [12.5, 31.1, 17.3, 25.9, 40.2]}, list("abcde"))
    frame = frame.astype("float32")
    whole = pd.concat([frame, frame.describe()]).rename_axis("car").reset_index()
    getattr(whole, f"to_{kind}")(path := tmp_path / f"trips.{kind}", index=False)
    assert [row["car"] for row in read_table(path)] == list("abcde")
    assert deal_table(path, "car", 2, tmp_path).rows_dealt == 5


def test_a_total_is_found_with_the_columns_decimal_mark(tmp_path):
    path = saved(tmp_path, ["driver;kg", "Ann;850", "Bob;1.250", "Cy;990,5", "Total;3.090,5"])
    assert [row.number("kg") for row in read_table(path, decimal=",")] == [850, 1250, 990.5]


@pytest.mark.parametrize("count", [30, 3000])
@pytest.mark.parametrize("footer", ["{t},,{x}", "{t},Total,{x}", "{mean},Average,{average}"])
def test_a_logs_summary_is_no_sample_even_with_a_time(tmp_path, count, footer):
    values, times = [n * 7 % 23 + 0.5 for n in range(count)], range(count)
    sums = {"t": sum(times), "x": sum(values)}
    last = footer.format(**sums, mean=sums["t"] / count, average=round(sums["x"] / count, 3))
    rows = (f"{t},,{x}" for t, x in zip(times, values, strict=True))
    log = read_log(saved(tmp_path, ["time_s,note,x", *rows, last]))
    assert (log["x"].values.tolist(), log.skipped_rows) == (values, 1)


def test_a_signal_that_is_the_total_of_others_is_kept(tmp_path):
    parts = [(t, {"front": t + 11, "rear": 2 * t + 7, "total": 3 * t + 18}) for t in range(40)]
    rows = (f"{t},{name},{value}" for t, each in parts for name, value in each.items())
    assert len(read_log(saved(tmp_path, ["time_s,name,value", *rows]))["total"].values) == 40
