"""A table that is being written, or lost power, gives its complete rows and counts the rest."""

import bz2
import csv
import gzip
import io
import lzma
import zlib

import pandas as pd
import pytest
import zstandard

from hetertrain import read_columns, read_table
from hetertrain._data.csv_file import body
from hetertrain._data.csv_file.content import read_content
from hetertrain._data.skipped import listening
from hetertrain_core.base.errors import TableError
from hetertrain_lab.trial.data import from_table
from tests.support.logs.tables import line_in

HEADER = ["time", "town", "speed", "litres"]
ROWS = [[f"{100 + n}.5", "Köln €", f"{n * 7.3:.1f}", f"{n * 0.97:.2f}"] for n in range(24)]


def lines_of(rows, **form):
    text = io.StringIO()
    csv.writer(text, lineterminator="\n", **form).writerows(rows)
    return text.getvalue()


BEFORE, ROW, AFTER = (
    lines_of(rows).encode() for rows in ([HEADER, *ROWS[:10]], ROWS[10:11], ROWS[11:])
)


@pytest.fixture
def read(tmp_path):
    def read(content, name="rows.csv"):
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        reports = []
        with listening(reports.append):
            rows = [list(row.values()) for row in read_table(tmp_path / name)]
        return rows, reports[0].rows

    return read


@pytest.mark.variations
@pytest.mark.parametrize("padding", [0, 512])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "cp1252"])
@pytest.mark.parametrize("form", [{}, {"delimiter": ";"}, {"quoting": csv.QUOTE_ALL}], ids=str)
def test_a_last_row_is_skipped_wherever_it_is_cut(read, form, encoding, padding):
    start, end, whole = (
        text.encode(encoding)
        for text in (
            lines_of([HEADER, *ROWS[:10]], **form),
            lines_of([HEADER, *ROWS[:11]], **form).rstrip(),
            lines_of([HEADER, *ROWS[:11]], **form),
        )
    )
    for size in range(len(start) + 1, len(end)):
        assert read(whole[:size] + bytes(padding)) == (ROWS[:10], 1), whole[:size][-30:]
    assert read(end) == (ROWS[:11], 0)
    assert read(whole + bytes(padding)) == (ROWS[:11], bool(padding))


@pytest.mark.parametrize(
    ("column", "is_kept"),
    [
        ("7.02 7.90 9.7", False),
        ("7.02 7.90 9", False),
        ("7.5 9.", False),
        ("-7.5 2 -", False),
        pytest.param("125 " * 100 + "12", False, id="100 longer numbers"),
        pytest.param("on off " * 50 + "o", False, id="100 longer words"),
        ("18 17 16 15 14 13 12 11 10 9", True),
        ("7.5 7.5 7.5 7.5 7.5 7.5 7.5 7.5 7.5 7", True),
        ("1 2 -", True),
        ("1.5 2.5 3", True),
        ("7.02 7.90 -119.70", True),
        ("1 20 300 4 50 600 7 80 9", True),
        ("1.5 2.25 3 1.5 2.25 3 1.5 2.25 9.7", True),
    ],
)
def test_the_rows_above_tell_whether_a_last_cell_is_whole(read, column, is_kept):
    rows = [["a", cell] for cell in column.split()]
    found = read(lines_of([["car", "x"], *rows]).rstrip())
    assert found == ((rows, 0) if is_kept else (rows[:-1], 1))


def test_a_file_that_ends_with_a_full_buffer_is_cut(read):
    assert read(("car,xx\n" + "a,1\na,123\n" * 500)[:4096])[1] == 1
    assert read(("car,x\n" + "a,1\na,123\n" * 500)[:4095])[1] == 0


@pytest.mark.parametrize("restart", [b"", bytes(100), lines_of([HEADER]).encode()])
def test_a_cut_row_that_was_appended_to_gives_no_wrong_value(read, restart):
    for size in range(1, len(ROW) - 1):
        rows, skipped = read(BEFORE + ROW[:size] + restart + AFTER)
        assert rows in (ROWS[:10] + ROWS[11:], ROWS[:10] + ROWS[12:]), ROW[:size]
        assert skipped == 1


def test_a_cut_quoted_row_swallows_no_later_rows(read):
    assert read(BEFORE + '110.5,"Köl'.encode() + AFTER) == (ROWS[:10] + ROWS[12:], 1)


@pytest.mark.parametrize("cut", [b"11", "110.5,Köln €,73.".encode(), ROW[:-2]])
def test_a_cut_row_with_a_line_end_is_skipped_if_it_ends_early(read, cut):
    rows, skipped = read(BEFORE + cut + b"\n" + AFTER)
    assert (len(rows), skipped) == ((24, 0) if cut == ROW[:-2] else (23, 1))


def test_a_row_that_lost_its_start_is_skipped(read):
    for size in range(1, len(ROW)):
        content = BEFORE[:-3] + bytes(3 + size) + ROW[size:] + AFTER
        assert read(content) == (ROWS[:9] + ROWS[11:], 1)


def test_many_malformed_rows_are_an_error(read):
    with pytest.raises(TableError) as raised:
        read("car,x\n" + "a,1\nb,2,5\nc,3\n" * 5)
    assert (raised.value.code, line_in(raised.value)) == ("table_invalid", 3)


@pytest.mark.parametrize(
    ("damage", "num_lost"),
    [("15", 0), ('1500,"to\n', 0), ("1500,to\0\0\n", 0), ("1500,town,1", 1), ('1500,"to', 1)],
)
def test_damage_in_a_long_file_costs_its_row_and_moves_no_line_number(
    tmp_path, monkeypatch, damage, num_lost
):
    monkeypatch.setattr(body, "_BLOCK_BYTES", 4000)
    monkeypatch.setattr(body, "_BLOCK_BYTES_PER_COLUMN", 1)
    rows = [f"{1000 + n},town,{n}.5\n" for n in range(1000)]
    rows[500], rows[-1] = damage + "\n" * damage.isdigit(), "1999,town,ERR\n"
    (path := tmp_path / "rows.csv").write_text("time,road,x\n" + "".join(rows))
    reports = []
    with listening(reports.append):
        table = read_columns(path)
    assert table[:-1].numbers("x").tolist() == [
        n + 0.5 for n in range(999) if n not in range(500, 501 + num_lost)
    ]
    with pytest.raises(TableError) as raised:
        table.numbers("x")
    assert (reports[0].rows, line_in(raised.value)) == (1, 1001 - num_lost)


@pytest.mark.variations
@pytest.mark.parametrize(
    ("suffix", "module"), [("gz", gzip), ("bz2", bz2), ("xz", lzma), ("zst", zstandard)]
)
@pytest.mark.parametrize("follows", ["nothing", "zeros", "a member"])
def test_a_cut_member_gives_its_complete_rows(read, suffix, module, follows):
    first, cut = module.compress(BEFORE), module.compress(lines_of(ROWS[10:14]).encode())
    later = ROWS[14:] if follows == "a member" else []
    rest = module.compress(lines_of(later).encode()) if later else bytes(600 * (follows == "zeros"))
    for size in range(1, len(cut)):
        rows, skipped = read(first + cut[:size] + rest, f"rows.csv.{suffix}")
        count = len(rows) - len(later)
        assert rows == ROWS[:count] + later
        assert count == 14 or (count >= 10 and skipped == 1)


def test_a_corrupt_member_gives_no_rows(read):
    members = [bytearray(gzip.compress(each, 0)) for each in (BEFORE, ROW, AFTER)]
    members[1][-10] ^= 1
    assert read(b"".join(members), "rows.csv.gz") == (ROWS[:10] + ROWS[11:], 1)
    with pytest.raises(TableError) as raised:
        read(members[1], "rows.csv.gz")
    assert isinstance(raised.value.__cause__, zlib.error)


@pytest.mark.parametrize("name", ["rows.csv.gz", "rows.zip", "rows.tar.gz"])
@pytest.mark.slow
def test_a_table_that_expands_too_much_is_refused_as_a_log_only(tmp_path, monkeypatch, name):
    monkeypatch.setattr("hetertrain._data.csv_file.content.EXPANDED_BYTES_FREE", 1000)
    pd.DataFrame({"x": [1] * 100_000}).to_csv(tmp_path / name, index=False)
    with pytest.raises(TableError, match="unpack it"):
        read_content(tmp_path / name, 1 << 30)
    assert len(read_table(tmp_path / name)) == 100_000


def test_a_last_letter_in_a_windows_file_is_no_cut_character(read):
    assert read("car,x\na,café".encode("cp1252")) == ([["a", "café"]], 0)
    assert read("car,x\na,b\nc,café".encode()[:-1]) == ([["a", "b"]], 1)


def test_text_that_is_padded_with_nuls_gives_no_wrong_row(read):
    assert read("car,x\na\0,1\nb,2\n") == ([["b", "2"]], 1)
    with pytest.raises(TableError, match="NUL"):
        read("car,x\n" + "a\0,1\n" * 5)


def test_a_spreadsheets_total_is_no_row(read):
    assert read("car,x\na,1\nb,2\nTotal,3\n") == ([["a", "1"], ["b", "2"]], 1)
    assert read("kind,x\ntotal,1\npart,2\ntotal,3\n")[1] == 0


def test_try_says_how_many_rows_it_skipped(tmp_path):
    (table := tmp_path / "rows.csv").write_text("car,x\na,1.50\nb,2.25\nb,9.7")
    data = from_table(table, "car", 2, tmp_path / "data")
    assert (data.rows_dealt, data.warnings) == (2, (f"{table}: skipped 1 row",))
