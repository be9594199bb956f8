"""An unquoted separator never moves a value into another column, even if the last one is empty."""

import pytest

from hetertrain import read_log, read_table
from hetertrain_core.base.errors import TableError
from tests.support.logs.tables import ROWS, write

HEADER = "time [s],distance,volts,spare"


@pytest.mark.parametrize("read", [read_table, read_log])
@pytest.mark.parametrize(
    ("header", "rows"),
    [
        pytest.param(HEADER, [f"{n},{48_210 + n:,},12.5," for n in ROWS], id="every row"),
        pytest.param(HEADER, [f"{n},{1990.5 + n:,},12," for n in ROWS], id="a carry"),
        pytest.param(HEADER, [f"{n},{700 + n:,},12," for n in range(320)], id="late rows"),
        pytest.param(HEADER, [f"{n},{998 + n:,},12," for n in range(99)], id="all but two"),
        pytest.param(HEADER, [f"{n},5,{2100 + n:,}," for n in ROWS], id="last but one"),
        pytest.param(HEADER, [f"{n + 1000:,},5,12," for n in ROWS], id="first"),
        pytest.param(HEADER, [f"{n},{n / 2:g},12,".replace(".", ",") for n in ROWS], id="decimals"),
        pytest.param(HEADER, [f"{n},{2100 + n:,} km,12," for n in ROWS], id="a unit"),
        pytest.param(HEADER, [f"{n},Lee, Ann,12," for n in ROWS], id="text"),
        pytest.param(HEADER + ",more", [f"{n},{2100 + n:,},12,," for n in ROWS], id="two empty"),
        pytest.param(HEADER + ",", [f"{n},{2100 + n:,},12,," for n in ROWS], id="trailing too"),
    ],
)
def test_shifted_rows_are_refused(tmp_path, read, header, rows):
    with pytest.raises(TableError, match="trailing_separator") as raised:
        read(write(tmp_path / "a.csv", header, rows))
    assert raised.value.is_ambiguous


@pytest.mark.parametrize("separator", ",;")
def test_a_single_shifted_row_is_skipped(tmp_path, separator):
    rows = [f"{n},{'1,250' if n == 7 else 250},12,".replace(",", separator) for n in ROWS]
    log = read_log(write(tmp_path / "a.csv", HEADER.replace(",", separator), rows))
    assert (set(log["volts"].values), log.skipped_rows) == ({12}, 1)


@pytest.mark.parametrize(
    ("header", "row"),
    [
        (HEADER, "{n},5.5,12.5,7,"),
        (HEADER, "{n},5.5,12.5,,"),
        (HEADER, "{n},{m},400,7,"),
        (HEADER, "{m},{n},400,7,"),
        (HEADER + ",", "{n},5,400,7,"),
        ("time [s],gear,volts,spare", "{n},3,400,7.5,"),
    ],
)
def test_a_trailing_separator_is_no_shift(tmp_path, header, row):
    rows = [row.format(n=n, m=n + 1) for n in ROWS]
    found = read_table(write(tmp_path / "a.csv", header, rows))
    assert [list(each.values()) for each in found] == [each.split(",")[:4] for each in rows]


def test_some_rows_may_end_in_a_separator(tmp_path):
    rows = [f"{n},5,400,7" + "," * (n % 2) for n in ROWS]
    assert len(read_table(write(tmp_path / "a.csv", HEADER, rows))) == 20


def test_an_argument_says_that_rows_only_end_in_a_separator(tmp_path):
    path = write(tmp_path / "a.csv", HEADER, (f"{n},5,400,7," for n in ROWS))
    assert read_table(path, trailing_separator=True)[0].number("volts") == 400
    assert set(read_log(path, trailing_separator=True)["volts"].values) == {400}


def test_row_names_without_a_heading_do_not_shift_the_columns(tmp_path):
    rows = (f'"{n + 1}",7,{n}.5,"{"x" * (n == 30)}"\n' for n in range(60))
    (path := tmp_path / "a.csv").write_text('"trip","v","note"\n' + "".join(rows))
    with pytest.raises(TableError, match="line 1:"):
        read_table(path)


@pytest.mark.parametrize("separator", [";", "\t", "|"])
def test_a_cut_row_does_not_make_the_decimal_comma_the_separator(tmp_path, separator):
    rows = [f"2026-06-01 07:00:{n:02};{50 + n},5;12,{100 + n};ok\n" for n in range(60)]
    rows[30] = rows[30][:22]
    text = "time;v;w;state\n" + "".join(rows)
    (path := tmp_path / "a.csv").write_text(text.replace(";", separator))
    table = read_table(path)
    assert (len(table), table[0].number("v")) == (58, 50.5)
