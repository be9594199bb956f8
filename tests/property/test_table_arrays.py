"""``read_columns`` gives the rows, numbers and errors of ``read_table``, for seeded tables."""
# ruff: noqa: ARG005

import datetime
import decimal
import random

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from hetertrain import read_columns, read_table
from hetertrain._data import csv_file, skipped
from hetertrain._data.csv_file import body
from hetertrain_core.base.errors import TableError

STYLES = [
    lambda r, n: str(n),
    lambda r, n: str(1000 + 7 * n),
    lambda r, n: str(n // 5),
    lambda r, n: str(r.randint(-3, 1200)),
    lambda r, n: repr(r.gauss(0, 50)),
    lambda r, n: f"{r.uniform(1, 999):.3f}",
    lambda r, n: f"{r.uniform(-30, 30):.2f}",
    lambda r, n: f"{r.uniform(0, 9):.2e}",
    lambda r, n: r.choice(["850", "990", "1.250", "2.125"]),
    lambda r, n: r.choice(["1.250", "-12.500", "+3.125"]) if n < 210 else "0.5",
    lambda r, n: r.choice(["7", "8"]) if n < 210 else "1.250",
    lambda r, n: r.choice([" 1.250", "7-", " 12.500"]),
    lambda r, n: r.choice(["car-7", "car-12", "Max", "été"]),
    lambda r, n: f"2024-01-{n % 28 + 1:02} 10:00:{n % 60:02}",
]
ODD = [
    *("", " ", "NA", "n/a", "NaN", "-nan", "nan(1)", "-", "None", "inf", "-Infinity", "1e999"),
    *("1,5", "1.5", "1,250", "1.250", "1.234,5", "1,234.5", "1.018.334", "1 250", "12.", "12,"),
    *(".5", ",5", "01.250", "1.2e1", "1.e10", " 7", "7 ", "7-", "\N{MINUS SIGN}7", "1_0", "0x10"),
    *("\N{ARABIC-INDIC DIGIT THREE}", "12 km", "true", "Total", "mean", "1\n250", 'a"b', "-0"),
]


def csv_text(r):
    separator, has_commas = r.choice(",,,;;\t"), r.random() < 0.3
    styles = r.choices(STYLES, k=r.randint(1, 4))
    rows = [[style(r, n) for style in styles] for n in range(r.choice([1, 3, 12, 30, 30, 230]))]
    if has_commas:
        rows = [[cell.replace(".", ",") for cell in row] for row in rows]
    for _ in range(r.choice([0, 0, 1, 1, 4])):
        r.choice(rows)[r.randrange(len(styles))] = r.choice(ODD)
    if r.random() < 0.15:
        sums = (sum(int(c) for c in cells if c.isdecimal()) for cells in zip(*rows, strict=True))
        rows.append([r.choice(["Total", "", "9"]), *list(map(str, sums))[1:]])
    quotes_all = r.random() < 0.1

    def written(cell):
        needs_quotes = quotes_all or any(each in cell for each in f'{separator}"\n')
        return '"' + cell.replace('"', '""') + '"' if needs_quotes else cell

    lines = [separator.join(map(written, row)) for row in ["abcd"[: len(styles)], *rows]]
    at = r.randrange(1, len(lines))
    damage = ["", " ", separator * (len(styles) - 1), lines[0], lines[at][:3], '"x"y', "\0\0"]
    if r.random() < 0.25:
        lines.insert(at, r.choice(damage))
    elif r.random() < 0.2:
        lines[at] = r.choice([lines[at][:2], '"']) + lines[at]
    text = r.choice(["\n", "\n", "\r\n", "\r"]).join(
        [*["A title"] * (r.random() < 0.1), *lines, ""]
    )
    return text[: len(text) - r.choice([0, 0, 0, 1, 2, 4])]


def parquet_table(r):
    count = r.choice([0, 1, 30])
    kinds = [
        (pa.float64(), lambda: r.choice([r.gauss(0, 9)] * 20 + [1.25, np.nan, np.inf, -0.0])),
        (pa.float32(), lambda: r.gauss(0, 9)),
        (pa.float16(), lambda: r.gauss(0, 9)),
        (pa.int64(), lambda: r.choice([r.randint(0, 9), 2**62 + 1])),
        (pa.uint8(), lambda: r.randint(0, 255)),
        (pa.bool_(), lambda: r.random() < 0.5),
        (pa.decimal128(20, 9), lambda: decimal.Decimal(r.randrange(10**18)) / 10**9),
        (pa.date32(), lambda: datetime.date(2024, 1, r.randint(1, 28))),
        (pa.list_(pa.int8()), lambda: [1]),
        (pa.string(), lambda: r.choice(ODD)),
        (pa.dictionary(pa.int8(), pa.string()), lambda: r.choice(["1.250", "850", "2,5"])),
        (pa.null(), lambda: None),
    ]
    gaps = r.choice([0, 0.1])
    return pa.table({
        name: pa.array([None if r.random() < gaps else make() for _ in range(count)], kind)
        for name, (kind, make) in zip("abc", r.choices(kinds, k=3), strict=True)
    })  # fmt: skip


def outcome(function, *arguments, **options):
    try:
        return function(*arguments, **options)
    except TableError as error:
        return f"{type(error).__name__}: {error}"


def assert_alike(path, options):
    reports = []
    with skipped.listening(reports.append):
        rows, table = (outcome(read, path, **options) for read in (read_table, read_columns))
    if isinstance(rows, str) or isinstance(table, str):
        assert table == rows
        return
    assert len(table) == len(rows)
    assert reports[0] == reports[1]
    for default in (None, -1.0):
        for name in table.names:
            cells = [outcome(row.number, name, default) for row in rows]
            is_sound = np.array([isinstance(each, float) for each in cells], bool)
            if isinstance(found := outcome(table.has_numbers, name, default), str):
                assert not is_sound.all()
            else:
                assert found.tolist() == is_sound.tolist()
            numbers = table[is_sound].numbers(name, default).tolist()
            assert repr(numbers) == repr([each for each in cells if isinstance(each, float)])
            for row in np.flatnonzero(~is_sound)[-3:]:
                assert outcome(table[row:].numbers, name, default) == cells[row]
        cells = (outcome(row.number, name, default) for row in rows for name in table.names)
        if error := next((each for each in cells if isinstance(each, str)), None):
            assert outcome(table.numbers, table.names, default) == error
    for name in table.names:
        texts = table.texts(name).tolist()
        for text, row in zip(texts, rows, strict=True):
            assert text == row[name] or not isinstance(row[name], str)


def options_for(r):
    return {
        "decimal": r.choice([None, None, None, ".", ","]),
        "summaries": r.choice([None, None, "skip", "keep"]),
    }


def cells_of(path, options):
    reports = []
    with skipped.listening(reports.append):
        rows = outcome(read_table, path, **options)
    return repr(rows), reports


@pytest.mark.parametrize(
    "seeds", [range(60), pytest.param(range(60, 600), marks=pytest.mark.slow)], ids=["few", "many"]
)
def test_csv_columns_are_the_cells_of_the_rows(tmp_path, monkeypatch, seeds):
    for seed in seeds:
        r = random.Random(seed)
        (path := tmp_path / f"{seed}.csv").write_bytes(csv_text(r).encode())
        options = options_for(r)
        whole = cells_of(path, options)
        with monkeypatch.context() as patch:
            patch.setattr(body, "_BLOCK_BYTES", 4000)
            patch.setattr(body, "_BLOCK_BYTES_PER_COLUMN", 1)
            patch.setattr(csv_file, "_SHORT_BYTES", 0)
            assert cells_of(path, options) == whole, "the size of a block changes no row"
        assert_alike(path, options)


def test_parquet_columns_are_the_cells_of_the_rows(tmp_path):
    for seed in range(60):
        r = random.Random(seed)
        parquet.write_table(parquet_table(r), path := tmp_path / f"{seed}.pq", row_group_size=16)
        assert_alike(path, options_for(r))
