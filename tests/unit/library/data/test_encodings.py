"""Files are read in the encoding that they were saved in, however little of it shows."""

import pytest

from hetertrain import read_table
from hetertrain._data.logs.formats.text_lines import CUT, lines_of
from hetertrain._data.signals.dbc import read_dbc
from hetertrain._data.skipped import listening
from hetertrain_core.base.errors import TableError
from hetertrain_core.base.text import encoding_of

ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "cp1252"]
WORDS = ["°C", "é", "ÄÖÜ", "m/s²", "„Fuß“", "5 €", "#!$%", "charset=cp1252 ö"]


@pytest.fixture
def cells(tmp_path):
    def cells(content):
        (tmp_path / "rows.csv").write_bytes(content)
        with listening(lambda _: None):
            return [row["x"] for row in read_table(tmp_path / "rows.csv")]

    return cells


@pytest.mark.variations
@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("num_rows", [0, 1000])
def test_one_word_shows_the_encoding_of_a_short_or_a_long_file(cells, encoding, num_rows):
    rows = "a,1\n" * num_rows
    for word in WORDS:
        content = (text := f"car,x\n{rows}b,{word}\n{rows}").encode(encoding)
        assert content.decode(encoding_of(content, "cp1252")) == text
        assert cells(content)[num_rows] == word


@pytest.mark.parametrize("word", ["Köln €", "上海", "🚗🚗"])
@pytest.mark.parametrize("follows", [b"", bytes(64)])
def test_a_last_line_that_is_cut_inside_a_character_garbles_no_other(cells, word, follows):
    whole, row = f"car,x\na,{word}\n".encode(), f"b,{word}".encode()
    for size in (size for size in range(len(row)) if row[size] & 0xC0 == 0x80):
        assert cells(whole + row[:size] + follows) == [word]


def test_a_first_character_that_is_cut_and_appended_to_garbles_no_other(cells):
    assert cells(b"car,x\na,K\xc3" + "b,1\nc,Köln\nd,Köln\n".encode()) == ["Köln", "Köln"]


@pytest.mark.parametrize("before", ["", "a,Köln\n" * 3])
def test_a_table_that_cannot_be_decoded_is_to_be_saved_as_utf_8(cells, before):
    with pytest.raises(TableError, match="UTF-8") as raised:
        cells(f"car,x\n{before}".encode("cp1252") + "b,東京、大阪\n".encode("shift_jis"))
    assert isinstance(raised.value.__cause__, UnicodeError)


def test_a_comment_in_an_asian_code_page_does_not_cost_a_dbc_its_signals(tmp_path):
    text = 'BO_ 1 M: 8 X\n SG_ Speed : 0|8@1+ (1,0) [0|0] "" X\n\nCM_ SG_ 1 Speed "東京、大阪";\n'
    assert read_dbc(tmp_path / "car.dbc", text.encode("shift_jis")).faults == ()


@pytest.mark.parametrize("start", [b"", bytes(64)])
def test_a_text_log_may_begin_with_nuls_and_end_inside_a_character(tmp_path, start):
    (log := tmp_path / "drive.log").write_bytes(start + "date Mär\n// ä".encode()[:-1])
    assert list(lines_of(log)) == ["date Mär", f"// {CUT}"]
