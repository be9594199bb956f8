"""A cell that fails because of how its column is written is an error, and damage is skipped."""

import hashlib
from datetime import date, datetime
from decimal import Decimal

import numpy as np
import pandas as pd
import pytest

from hetertrain import is_held_out, read_columns, read_log, read_table, read_trips
from hetertrain_core.base.errors import NoDataError, SettingsError, TableError
from hetertrain_vehicle.queries.reading import read_files
from tests.support.logs.tables import write

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

NOTATIONS = ["1.250", "980 kg", "1.2t", "45%", "$12", "12,50 €", "EUR 12", "<0.5", "1.2k", "0x1F"]
NOTATIONS += ["1,23,456", "1_000", "[1.5]", "np.float64(1.5)", "1:30", "01. Mai", "12 Stk", "1.5D3"]
NOTATIONS += ["####", "<LOD", "<1E-05", "> 250 km/h", "01.05.2026", "2026-05-01", "\N{EN DASH}12"]
DAMAGE = ["ERR", "inf", "?", "12.3.4", "4#.1", "4O.2", "12x", "12A", "1e999", "#DIV/0!", "--"]


def loads(folder, cells, size=100):
    """Write a table whose column ``load`` has some cells from line 12 on, among plain numbers."""
    column = [*map(str, range(900, 910)), *cells, *["950"] * (size - 10 - len(cells))]
    return write(folder / "a.csv", "time [s];load;y", (f"{n};{c};1" for n, c in enumerate(column)))


@pytest.mark.parametrize("cell", NOTATIONS)
def test_a_number_in_another_notation_is_never_left_out(tmp_path, cell):
    table = read_columns(path := loads(tmp_path, [cell, cell]))
    with pytest.raises(TableError, match="line 12: 'load'") as error:
        table.has_numbers(["y", "load"], 0)
    assert (error.value.code, cell in str(error.value)) == ("table_invalid", False)
    assert table[table.texts("load") != cell].has_numbers("load").sum() == 98
    with pytest.raises(TableError, match="'load'") as error:
        read_log(path, ["load"])
    assert error.value.is_ambiguous
    assert read_log(path, ["y"])["y"].values.sum() == 100
    assert not read_files(tmp_path, "a.csv", ["a.csv"], ["load"]).columns["load"]


@pytest.mark.parametrize("cell", DAMAGE)
def test_an_isolated_damaged_cell_is_skipped(tmp_path, cell):
    path = loads(tmp_path, [cell, "ERR"])
    assert np.flatnonzero(~read_columns(path).has_numbers("load")).tolist() == [10, 11]
    log = read_log(path, ["load"])
    assert (log.skipped_cells, np.nansum(log["load"].values)) == (2, 9045 + 88 * 950)


def test_the_decimal_mark_gives_back_the_rows_with_thousands(tmp_path):
    table = read_columns(loads(tmp_path, ["1.250"]), decimal=",")
    assert (table.has_numbers("load").all(), table.numbers("load")[10]) == (True, 1250)


@pytest.mark.parametrize("cells", [["10-20"] * 6, [f"{n} ft {n} in" for n in range(6)]])
def test_an_unknown_notation_shows_by_its_frequency(tmp_path, cells):
    path = loads(tmp_path, cells)
    for read in (read_columns(path).has_numbers, lambda name: read_log(path, [name])):
        with pytest.raises(TableError, match="'load'"):
            read("load")


@pytest.mark.parametrize("form", ["{}+", "ca. {}", "{},-", "1h{}", "Mai {}", "{}.5mpg", "1 {}/64"])
def test_three_cells_of_one_form_show_a_notation(tmp_path, form):
    with pytest.raises(TableError, match="line 12: 'load'"):
        read_columns(loads(tmp_path, list(map(form.format, (12, 13, 14))))).has_numbers("load")


@pytest.mark.parametrize("form", ["{}.3.4", "{}-1.5", "{}Booting", "{}\xff\xff", "{}\x1a", "m/s2"])
def test_three_power_cuts_are_no_notation(tmp_path, form):
    path = loads(tmp_path, list(map(form.format, (12, 13, 14))))
    assert read_columns(path).has_numbers("load").sum() == 97


@pytest.mark.parametrize(
    "cell",
    ["#DIV/0!", "Err:502", "ERR 5", "I2C error", "E01", "1.#QNAN", "-1.#IND", "#REF!", "inf"],
)
def test_an_error_code_is_a_word_although_it_has_digits(tmp_path, cell):
    assert read_columns(path := loads(tmp_path, [cell] * 20)).has_numbers("load").sum() == 80
    assert read_log(path, ["load"]).skipped_cells == 20


def test_a_long_log_may_have_damage_that_looks_like_a_notation(tmp_path):
    path = loads(tmp_path, ["9%", "<5"], 20_000)
    assert read_log(path, ["load"]).skipped_cells == 2
    assert read_columns(path).has_numbers("load").sum() == 19_998


@pytest.mark.parametrize("cells", [("980 kg", "990 kg"), ("true", "false")])
@pytest.mark.parametrize("kind", ["csv", "parquet"])
def test_a_column_without_any_number_does_not_lose_all_its_rows(tmp_path, cells, kind):
    frame = pd.DataFrame({"trip": range(10), "load": cells * 5})
    getattr(frame, f"to_{kind}")(path := tmp_path / f"a.{kind}", index=False)
    with pytest.raises(TableError, match="'load'"):
        read_columns(path).has_numbers("load")


@pytest.mark.parametrize("word", ["N", "off"])
def test_frequent_words_may_be_values_and_are_refused(tmp_path, word):
    table = read_columns(loads(tmp_path, [word] * 20))
    with pytest.raises(TableError, match="'load' has 20 "):
        table.has_numbers("load")
    assert table[table.texts("load") != word].has_numbers("load").sum() == 80


@pytest.mark.parametrize(
    ("header", "row"), [("x,y", "{},1"), ("name,value", "x,{}\n{n},y,1")], ids=["wide", "long"]
)
def test_a_log_names_the_signal_that_it_cannot_read_whole(tmp_path, monkeypatch, header, row):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    rows = (f"{n}," + row.format(">250" if n > 17 else n, n=n) for n in range(20))
    log = read_log(path := write(tmp_path / "a.csv", f"time [s],{header}", rows))
    assert (log.names(), list(log.left_out)) == (["y"], ["x"])
    with pytest.raises(NoDataError, match="'x'"), pytest.warns(UserWarning, match="'x'"):
        read_trips(path, ["x"], rate=1)


@pytest.mark.parametrize("later", ["00:00:{}", "2026-06-01 0h0m{}"])
def test_times_that_change_their_format_are_not_skipped(tmp_path, later):
    times = [(later if n > 39 else "2026-06-01 00:00:{:02}").format(n) for n in range(50)]
    with pytest.raises(TableError, match="'time'") as error:
        read_log(write(tmp_path / "a.csv", "time,x", (f"{each},1" for each in times)))
    assert error.value.is_ambiguous


def test_trips_whose_numbers_have_thousands_stay_apart(tmp_path):
    rows = (f'{n},"1,74{n // 10}",{n}.5' for n in range(20))
    log = read_log(write(tmp_path / "a.csv", "time [s],trip_id,x", rows), ["x"])
    assert list(log.sources) == ["1740", "1741"]


def by_text(key):
    """Return the side that every release has given to a key in its usual spelling."""
    return int.from_bytes(hashlib.sha256(key.encode()).digest()[:8]) < 0.2 * 2**64


def sides(folder, keys, **options):
    path = write(folder / "a.csv", "x;trip", (f"{n % 7};{key}" for n, key in enumerate(keys)))
    return read_columns(path, summaries="keep", **options).is_held_out("trip").tolist()


@pytest.mark.parametrize(
    "form",
    [
        "{}",
        "-{}",
        "{}.5",
        "00{}",
        "trip {}",
        "trip-{}.0",
        "{}e3",
        "{}/6/2026",
        "20{}-06-01",
        "192.168.100.1{}",
    ],
)
def test_a_key_in_its_usual_spelling_keeps_its_side(tmp_path, form):
    keys = [form.format(n) for n in range(10, 70)]
    assert sides(tmp_path, keys) == list(map(is_held_out, keys)) == list(map(by_text, keys))


@pytest.mark.parametrize(
    ("usual", "others"),
    [
        ("{}", ["{}.0", " {}", "{} ", "+{}", "{}.00", "{},0", "{}.000000000000000000e+00"]),
        ("{}", ["{}.", "{}.000000e+000"]),
        ("{}00", ["{}00,000", "{}.0E2"]),
        ("{}000", ["{} 000", "{}'000", "{},000.00"]),
        ("-{}", ["\N{MINUS SIGN}{}"]),
        ("0.{}1", [".{}1", "0,{}1"]),
        ("{}00000", ["{}e+05"]),
        ("{}.5", ["{}.50", "{},5"]),
        ("1234567890123456789{}", ["1234567890123456789{}.0"]),
        ("car {}", [" car {}"]),
        ("20{}-06-01", ["20{}-06-01 00:00:00", "20{}-06-01T00:00:00.000000000"]),
        ("20{}-06-01 08:00:00", ["20{}-06-01T08:00", "20{}-06-01 08:00:00.000"]),
        ("20{}-06-01 08:00:00+00:00", ["20{}-06-01T08:00:00Z", "20{}-06-01 08:00:00+0000"]),
        ("20{}-06-01 08:00:00+00:00", ["20{}-06-01 08:00:00 UTC", "20{}-06-01 08:00:00,0 +0000"]),
    ],
)
def test_another_spelling_of_a_key_has_the_side_of_the_usual_one(tmp_path, usual, others):
    right = [by_text(usual.format(n)) for n in range(10, 70)]
    for form in others:
        keys = [form.format(n) for n in range(10, 70)]
        assert sides(tmp_path, keys) == list(map(is_held_out, keys)) == right


@pytest.mark.parametrize("keys", [["998", "1.001"], ["998", "1,001"], ["7", "8.000"]])
def test_a_key_that_may_be_either_of_two_numbers_needs_the_decimal_mark(tmp_path, keys):
    with pytest.raises(TableError, match=r"line 3: 'trip'.*decimal="):
        sides(tmp_path, [*keys, "999"])


@pytest.mark.parametrize("numbers", [range(980, 1040), range(10**6, 10**6 + 60)])
@pytest.mark.parametrize(
    ("mark", "decimal"), [(".", ","), (",", "."), (" ", None), ("'", None), ("\u2019", None)]
)
def test_a_key_may_have_thousands(tmp_path, mark, decimal, numbers):
    keys = [f"{n:,}".replace(",", mark) for n in numbers]
    assert sides(tmp_path, keys, decimal=decimal) == [by_text(str(n)) for n in numbers]


@pytest.mark.parametrize(
    "key",
    [int, float, lambda n: Decimal(f"{n}.00"), date.fromordinal, datetime.fromordinal],
)
def test_csv_and_parquet_have_the_same_split_when_a_key_is_missing(tmp_path, key):
    keys = [key(n) for n in range(740_000, 740_060)]
    found = [list(map(is_held_out, keys))]
    for kind in ("csv", "parquet"):
        frame = pd.DataFrame({"x": 0.5, "trip": [*keys, None]})
        getattr(frame, f"to_{kind}")(path := tmp_path / f"a.{kind}", index=False)
        found.append(read_columns(path).is_held_out("trip").tolist()[:-1])
        found.append([is_held_out(row["trip"]) for row in read_table(path)[:-1]])
    assert found == [found[0]] * 5
    assert any(found[0])


def test_keys_that_parquet_stores_as_bytes_have_the_sides_of_their_text(tmp_path):
    keys = [f"T{n}" for n in range(60)]
    pd.DataFrame({"trip": map(str.encode, keys)}).to_parquet(path := tmp_path / "a.parquet")
    assert read_columns(path).is_held_out("trip").tolist() == list(map(by_text, keys))


def test_keys_that_were_always_floats_move_once_and_their_texts_give_the_old_sides(tmp_path):
    keys = [f"{n}.0" for n in range(200)]
    assert sum(np.not_equal(sides(tmp_path, keys), list(map(by_text, keys)))) == 64
    assert read_columns(tmp_path / "a.csv").texts("trip").tolist() == keys


@pytest.mark.parametrize("key", [0.5, float("nan"), None, (1, 2)])
def test_a_measurement_is_no_key(key):
    with pytest.raises(SettingsError):
        is_held_out(key)
