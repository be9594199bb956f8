"""Splits the text of a DBC file into statements, so that a faulty line affects no other."""

import re
from collections.abc import Iterator
from typing import NamedTuple

NUMBER = r"[-+]?(?:\d++\.?\d*+|\.\d++)(?:[eE][-+]?\d++)?"
TEXT = r'"(?>\\"|[^"\n])*+"'
_LONG_TEXT = r'"(?>\\"|[^"])*+"'
_NAME = r'[^\s:;"]++'
_ID = r"(?P<id>0[xX][\da-fA-F]{1,8}|\d{1,10})\b"
_LINE_END = r"(?=[\t\x20]*+(?://.*)?$)"
_END = rf"(?: (?P<end>;)|{_LINE_END})"
_NODES = rf"(?P<nodes>(?>,\s*+(?!SG_\s|BO_\s)|(?!\bSG_\s|\bBO_\s)[\w\t\x20,;.-])*+){_LINE_END}"
_OWNER = rf"(?P<owner>BO_|SG_) {_ID}(?: (?P<name>{_NAME})(?=\s*\"|[\t\x20]+[-+.\d]))?"
_VALUE = rf"(?P<value>{NUMBER}|{_LONG_TEXT})"
_GRAMMAR = {  # A space stands for any amount of white space.
    "VERSION": TEXT,
    "NS_": r":(?> (?:[A-Z_]*_[A-Z_]*+|FILTER)\b(?![\t\x20]*[:\d\"]))*+",
    "BS_": r":.*",
    "BU_": rf":.*(?>\s++\w++{_LINE_END})*+",
    "BO_": rf"{_ID} (?P<name>{_NAME}) : (?P<size>\d{{1,4}})\b{_NODES}",
    "SG_": rf"(?P<name>{_NAME}) (?P<marker>M|m\d{{1,20}}M?|m)? : (?P<start>\d{{1,5}}) \| "
    rf"(?P<length>[1-9]\d{{0,4}}) @ (?P<order>[01]) (?P<sign>[-+]) "
    rf"\( (?P<scale>{NUMBER}) , (?P<offset>{NUMBER}) \) "
    rf"\[ (?P<low>{NUMBER}) \| (?P<high>{NUMBER}) \] (?P<unit>{TEXT}){_NODES}",
    "VAL_": rf"(?:{_ID})? (?P<name>{_NAME})(?P<pairs>(?> [-+]?\d{{1,20}} {_LONG_TEXT})*+){_END}",
    "SIG_VALTYPE_": rf"{_ID} (?P<name>{_NAME}) (?P<colon>:?) (?P<type>[012]){_END}",
    "SG_MUL_VAL_": rf"{_ID} (?P<name>{_NAME}) (?P<parent>{_NAME}) "
    rf"(?P<ranges>\d+ - \d+(?> , \d+ - \d+)*+){_END}",
    "CM_": rf"(?:SG_ \d++ {_NAME}|BO_ \d++|(?:BU_|EV_) {_NAME})? {_LONG_TEXT}{_END}",
    "BA_DEF_": rf"(?:BU_|BO_|SG_|EV_)? (?P<attribute>{TEXT}) (?P<type>\w++)"
    rf"(?P<choices>(?> (?:{NUMBER}|{TEXT}|,))*+){_END}",
    "BA_DEF_DEF_": rf"(?P<attribute>{TEXT}) {_VALUE}{_END}",
    "BA_": rf"(?P<attribute>{TEXT}) (?:{_OWNER}|(?P<node>BU_|EV_) {_NAME})? {_VALUE}{_END}",
    "VAL_TABLE_": rf"{_NAME}(?> {NUMBER} {_LONG_TEXT})*+{_END}",
    **dict.fromkeys(
        (
            "BO_TX_BU_",
            "EV_",
            "ENVVAR_DATA_",
            "SIG_GROUP_",
            "BA_REL_",
            "BA_DEF_REL_",
            "BA_DEF_DEF_REL_",
        ),
        rf'(?>{TEXT}|[^";\n])*+{_END}',
    ),
}
_PATTERNS = {
    keyword: re.compile(f"{keyword} {rest}".replace(" ", r"\s*+"), re.MULTILINE)
    for keyword, rest in _GRAMMAR.items()
}
_KEYWORD, _LINE = re.compile(r"//|\w+|[^\s\0\x1a]"), re.compile(".*")


class DbcStatement(NamedTuple):
    """A statement of a DBC file, or a line that is not one."""

    line: int
    keyword: str
    text: str
    fields: dict[str, str] | None
    """The named parts of the statement, which are empty if absent; None if it is malformed."""


def statements(text: str) -> Iterator[DbcStatement]:
    """Yield the statements of a text whose lines end in a line feed."""
    line, start, end = 1, 0, 0
    while keyword := _KEYWORD.search(text, end):
        line += text.count("\n", start, keyword.start())
        start, pattern = keyword.start(), _PATTERNS.get(keyword[0])
        found = pattern.match(text, start) if pattern else None
        whole = found or _LINE.match(text, start) or keyword
        end = whole.end()
        yield DbcStatement(line, keyword[0], whole[0], found.groupdict("") if found else None)
