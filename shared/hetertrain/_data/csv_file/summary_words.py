"""The words with which spreadsheets, reports and pandas label a row that summarises others."""
# ruff: noqa: RUF001

import re
from typing import NamedTuple

_WORDS = {
    "sum": r"(sub|grand|sous|sotto|del)?tot(al[est]?|ales|aal|aux|ais)|sum(s|m?a|me|men)?|som(m?a)?"
    r"|\w+summ[ea]|(ins)?gesamt\w*|(teil)?ergebnis|eindtotaal|overall|all|alle|razem|ogółem|łącznie"
    r"|celkem|spolu|(mezi)?součet|összesen|\w*összeg|yhteensä|ialt|samlet|toplam|ukupno|skupaj"
    r"|carried|übertrag"
    r"|kokku|jumlah|tổng|итог[ои]?|всего|сумма|разом|всього|общо|σύνολο|σ|∑|المجموع|الإجمالي"
    r"|סה|कुल|รวม|\w*([合小総总總累][計计]|[総总總]和|汇总|集計|합계|소계|총계)",
    "mean": r"averages?|avg|mean|mittel(wert)?|(durch)?schnitt|ø|⌀|moyenne|m[eé]dia|promedio"
    r"|gemiddelde?|medel(värde)?|g[ej]ennemsnit|gjennomsnitt|keskiarvo|średnia|průměr|átlag"
    r"|ortalama|средн(ее|яя|ий)|середнє|المتوسط|\w*(平均[值値]?|평균)",
    "max": r"max(imum|imal)?|highest|m[aá]xim[oa]|massimo|maks(imum)?|макс(имум)?|最大[值値]?|최대",
    "min": r"min(imum|imal)?|lowest|m[ií]nim[oa]|мин(имум)?|最小[值値]?|최소",
    "median": r"m[eé]dian[ae]?|медиана|中央値|中位数",
    "count": r"count|anzahl|nombre|aantal|количество",
    "std": r"std(d?ev)?|sd|stabw|standardabweichung|deviation|[257][05]%",
}  # fmt: skip
_WORD = re.compile("|".join(f"(?P<{statistic}>{each})" for statistic, each in _WORDS.items()))
_BESIDE = re.compile(r"grand|sub|sous|g[eé]n[eé]rale?|geral|genel|ara|общий|i|standard|result")
"""These words add nothing to a label, as in "Grand total"."""
_TOKEN = re.compile(r"\b[257][05]%|[^\s\d!-@\[-`{-~\uff08\uff09\uff1a]+")
_TO_SPACES = bytes(n if n > 127 or _TOKEN.match(chr(n)) else ord(" ") for n in range(256))
_ALSO_NAMES = ("total", "totale", "all", "alle", "overall", "som", "soma", "suma", "media")
"""Brands, places and categories have these names too."""


class Label(NamedTuple):
    """What a cell says about its row."""

    statistic: str
    """One of sum, mean, max, min, median, count and std. Quartiles count as the last."""
    words: str
    """The summary's words, in lower case."""
    rest: str
    """The cell without them, such as ``car 7`` of ``Car 7 Total``."""

    @property
    def may_be_name(self) -> bool:
        """Whether data is known to have such a label."""
        return bool(self.rest) or self.words in _ALSO_NAMES or self.statistic not in ("sum", "mean")


def labels_in(column: str) -> dict[str, Label]:
    """Return those cells of a column, which has a line for each, that have a summary's word."""
    tokens = set(_TOKEN.findall(_distinct_words(column).lower()))
    known = {
        each: m.lastgroup for each in tokens if len(each) < 32 and (m := _WORD.fullmatch(each))
    }
    found = {}
    for cell in set(column.split("\n")) if known else ():
        tokens_of_cell = _TOKEN.findall(rest := cell.lower())
        if statistics := [known[each] for each in tokens_of_cell if each in known]:
            words = [each for each in tokens_of_cell if each in known or _BESIDE.fullmatch(each)]
            for word in words:
                rest = "".join(rest.rsplit(word, 1))
            # An "overall average" is no sum.
            statistic = next((each for each in statistics if each != "sum"), "sum")
            rest = rest.strip(" :.-=*()[]\uff1a")
            found[cell] = Label(str(statistic), " ".join(words), rest)
    return found


def _distinct_words(column: str) -> str:
    """Shorten a column for ``_TOKEN``, which takes many times as long for each character."""
    if "%" in column:
        return column
    if not (letters := column.encode(errors="replace").translate(_TO_SPACES)).strip():
        return ""
    words = set(letters.split())
    return b" ".join(words).decode()
