"""Overlong lines, rows and keys are refused at their limits, and real wide files pass."""

import gzip
import tomllib

import pytest

from hetertrain import read_log, read_table
from hetertrain._data.csv_file.body import COLUMNS_MAX
from hetertrain._data.csv_file.content import LINE_BYTES_MAX
from hetertrain_core.base.config import read_toml
from hetertrain_core.base.errors import HetertrainError, SettingsError
from hetertrain_core.base.toml_text import parse_toml

ROWS = b"time_s,x\n" + b"".join(b"%d,1\n" % n for n in range(300))


@pytest.mark.parametrize("read", [read_table, read_log])
@pytest.mark.parametrize(
    ("name", "head", "part", "count", "limit"),
    [
        ("a.csv", b"", b"x", LINE_BYTES_MAX + 1, "8 MiB"),
        ("a.csv", ROWS, b"7", LINE_BYTES_MAX + 1, "8 MiB"),
        ("a.csv.gz", ROWS, b"7,", LINE_BYTES_MAX, "8 MiB"),
        ("a.csv", b"", b"c;", COLUMNS_MAX, "200,000"),
        ("a.csv", ROWS, b"7,", COLUMNS_MAX, "200,000"),
    ],
    ids=["header", "cell", "compressed", "wide header", "wide row"],
)
def test_a_table_beyond_a_limit_is_refused(tmp_path, read, name, head, part, count, limit):
    content = head + part * count + b"\n301,1\n"
    (path := tmp_path / name).write_bytes(gzip.compress(content, 1) if "gz" in name else content)
    with pytest.raises(HetertrainError, match=f"limit (of|is) {limit}"):
        read(path)


def test_a_can_log_with_an_overlong_line_is_refused(tmp_path):
    (dbc := tmp_path / "a.dbc").write_text('BO_ 1 A: 1 X\n SG_ x : 0|8@1+ (1,0) [0|0] "" X\n')
    (path := tmp_path / "a.log").write_text("(1.0) can0 001#01\n" * 9 + "7" * 70_000 + "\n")
    with pytest.raises(HetertrainError, match="limit of 65,536"):
        read_log(path, dbc=dbc)


@pytest.mark.slow
def test_a_flattened_image_a_large_cell_and_long_padding_pass(tmp_path):
    names = ",".join(f"p{n}" for n in range(12_288))
    (path := tmp_path / "a.csv").write_text(f"{names}\n" + ("7," * 12_287 + "9\n") * 2)
    assert read_table(path)[1].number("p12287") == 9
    path.write_text('id,list\n1,"' + "7," * 500_000 + '"\n')
    assert len(read_table(path)[0]["list"]) == 1_000_000
    path.write_bytes(ROWS + bytes(LINE_BYTES_MAX + 1))
    with pytest.warns(UserWarning, match="skipped 1 row"):
        assert len(read_table(path)) == 300


DOTTED = ".".join("a" * 3000)


@pytest.mark.parametrize(
    "text",
    [
        f"{DOTTED} = 1",
        DOTTED,
        f"[{DOTTED}]",
        f"[[ {DOTTED} ]]",
        f"x = {{ {DOTTED} = 1 }}",
        " . ".join(['"a"', "'b'"] * 900) + " = 1",
        f'x = """\n"""\n{DOTTED} = 1',
        f"{'a' * 257} = 1",
        f"[{'a' * 257}]",
        ".".join("a" * 40) + " = 1",
        "x = " + ("{" + ".".join("a" * 100) + " = ") * 20 + "1" + "}" * 20,
    ],
    ids=lambda text: text[:12],
)
def test_an_overlong_or_deep_key_is_refused(tmp_path, text):
    (path := tmp_path / "a.toml").write_text(text)
    with pytest.raises(SettingsError, match=r"limit (of 256 characters|is 32 levels)"):
        read_toml(path, "the settings")


@pytest.mark.parametrize(
    "form", ['x = "{}"', "x = ['{}']", "# {} = 1", 'x = """\n{} = 1"""', "x = '''it's\n[{}]'''"]
)
def test_long_values_and_comments_are_no_keys(form):
    text = form.format(DOTTED) + f"\n{'b' * 256} = 1.5"
    assert parse_toml(text) == tomllib.loads(text)
