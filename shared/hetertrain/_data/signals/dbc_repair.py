"""Rewrites a faulty DBC file as one that cantools accepts, and lists the faulty lines.

The result has only what decoding needs: messages, signals, multiplexing, float types, value tables
and the attributes in ``_ATTRIBUTES``. A line is repaired only if its meaning is certain. A signal
is left out if a faulty line puts its message, its multiplexer or its type in doubt.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

from hetertrain._data.signals.dbc_statements import NUMBER, TEXT, DbcStatement, statements

_EXTENDED = 1 << 31
_FRAME_FORMATS = {3: '"J1939PG"', 14: '"StandardCAN_FD"', 15: '"ExtendedCAN_FD"'}
_FORMAT_CHOICES = [_FRAME_FORMATS.get(number, '"CAN"') for number in range(16)]
_ATTRIBUTES = {
    '"ProtocolType"': ("", "STRING"),
    '"GenMsgCycleTime"': ("BO_", "INT 0 0"),
    '"VFrameFormat"': ("BO_", f"ENUM {','.join(_FORMAT_CHOICES)}"),
    '"SystemMessageLongSymbol"': ("BO_", "STRING"),
    '"SystemSignalLongSymbol"': ("SG_", "STRING"),
}
_UNASSIGNED = "VECTOR__INDEPENDENT_SIG_MSG"
"""The pseudo-message in which Vector's editor keeps unused signals."""
_VALID_NAME = re.compile(r"(?!(VERSION|FILTER)$)[A-Za-z_]\w*", re.ASCII)
_MAY_BE_MESSAGE = re.compile(
    r"(?!CM_|BA_).*BO_\s|.*:\s*\d+\s+\w+\s*$|(?!SG_|CM_|BA_|VAL_|//|#)(?!.*@).*[\d:]"
)
"""Matches a malformed line that has a message's keyword or ending, or may be a remnant of one."""
_NUMBERS = ("scale", "offset", "low", "high")
_SIGNAL = "{marker} : {start}|{length}@{order}{sign} ({scale},{offset}) [{low}|{high}] {unit}"


@dataclass(slots=True)
class _Definition:
    """A message or a signal. Later statements about a signal add to its fields."""

    line: int
    fields: dict[str, str]
    signals: dict[str, _Definition] = field(default_factory=dict)
    has_lost_multiplexer: bool = False


class Repair:
    """The usable content of one DBC file.

    Attributes:
        text: that content, with a placeholder for each name, as cantools refuses some names.
        names: the name that each placeholder stands for.
        faults: the number of each faulty line, with what was done about it.
    """

    def __init__(self, text: str) -> None:
        self.names: dict[str, str] = {}
        self.faults: list[tuple[int, str]] = []
        self._messages: dict[int, _Definition] = {}
        self._unassigned: set[int] = set()
        self._attributes = [
            f"BA_DEF_ {o} {name} {kind};" for name, (o, kind) in _ATTRIBUTES.items()
        ]
        found = list(statements(text))
        self._definitions = {
            each.fields["attribute"]: each.fields
            for each in found
            if each.keyword == "BA_DEF_" and each.fields
        }
        self._add_messages(found)
        for each in found:
            self._add_detail(each)
        parts = [line for each in self._messages.items() for line in self._lines(*each)]
        self.text = "\n".join(['VERSION ""', *parts, *self._attributes, ""])

    def _note(self, place: DbcStatement | _Definition, fault: str) -> None:
        self.faults.append((place.line, fault))

    def _add_messages(self, found: list[DbcStatement]) -> None:
        message = None
        for each in found:
            if each.fields is None:
                if each.keyword != "//":
                    self._note(each, f"{each.text.strip()[:50]!r} is malformed, and is left out")
                if _MAY_BE_MESSAGE.match(each.text):
                    message = None
                elif message and re.search(r"\s(m\d+)?M\b", each.text.partition(":")[0]):
                    message.has_lost_multiplexer = True
            elif each.keyword == "BO_":
                message = self._add_message(_Definition(each.line, each.fields))
            elif each.keyword == "SG_":
                self._add_signal(_Definition(each.line, each.fields), message)

    def _add_message(self, message: _Definition) -> _Definition:
        name, identifier = message.fields["name"], _identifier(message.fields["id"])
        if name == _UNASSIGNED:
            self._unassigned.add(identifier)
        elif (identifier & ~_EXTENDED) >> 29:
            self._note(message, f"message {name} is left out, as its identifier has over 29 bits")
        elif self._messages.setdefault(identifier, message) is not message:
            self._note(message, f"message {name} is left out, as an earlier one has its identifier")
        else:
            self._check_names(message)
            if str(identifier) != message.fields["id"]:
                bits = 29 if identifier & _EXTENDED else 11
                number = f"{bits}-bit identifier 0x{identifier & ~_EXTENDED:X}"
                self._note(message, f"message {name} is read with the {number}")
        return message

    def _add_signal(self, signal: _Definition, message: _Definition | None) -> None:
        fields, name = signal.fields, signal.fields["name"]
        if message is None:
            self._note(signal, f"signal {name} is left out, as its message is unknown")
        elif message.signals.setdefault(name, signal) is not signal:
            self._note(signal, f"signal {name} is left out, as an earlier one has its name")
            message.has_lost_multiplexer |= fields["marker"].endswith("M")
        else:
            self._check_names(signal)
            for key in _NUMBERS:
                if (number := fields[key]).lstrip("+-").startswith("."):
                    fields[key] = number.replace(".", "0.")
                    self._note(signal, f"{number} is read as {fields[key]}")

    def _check_names(self, each: _Definition) -> None:
        if not _VALID_NAME.fullmatch(name := each.fields["name"]):
            self._note(each, f"{name} is not a valid name, but is used as written")
        if not all(_VALID_NAME.fullmatch(node.strip()) for node in each.fields["nodes"].split(",")):
            self._note(each, f"{name} is used without its nodes, which are missing or malformed")

    def _add_detail(self, each: DbcStatement) -> None:
        if (fields := each.fields) is None:
            if each.keyword.upper().startswith(("SIG_VAL", "SG_MUL")):
                self._mark_doubtful(each)
            return
        for key, mark in (("end", "semicolon"), ("colon", "colon")):
            if fields.get(key) == "":
                self._note(each, f"a missing {mark} is added")
        if each.keyword in ("BA_", "BA_DEF_DEF_"):
            self._add_attribute(each, fields)
        elif each.keyword in ("VAL_", "SIG_VALTYPE_", "SG_MUL_VAL_") and fields["id"]:
            if signal := self._owner(fields):
                signal.fields |= fields
            elif _identifier(fields["id"]) not in self._unassigned:
                missing = f"message {fields['id']} has no signal {fields['name']}"
                self._note(each, f"{each.keyword} is left out, as {missing}")

    def _owner(self, fields: dict[str, str]) -> _Definition | None:
        message = self._messages.get(_identifier(fields["id"]))
        return message.signals.get(fields["name"]) if message and fields["name"] else message

    def _mark_doubtful(self, each: DbcStatement) -> None:
        """Mark the signals whose type or multiplexing a malformed line may have stated."""
        words = re.findall(r"[^\s:;]+", each.text)[1:3]
        number = re.match(r"\w+\s+(\d{1,10})\s", each.text)
        message = self._messages.get(_identifier(number[1])) if number else None
        messages = [message] if message else self._messages.values()
        signals = [m.signals[word] for m in messages for word in words if word in m.signals]
        is_type = each.keyword.upper().startswith("SIG")
        for signal in signals or (message.signals.values() if message else ()):
            fields = signal.fields
            if fields["length"] in ("32", "64") if is_type else fields["marker"].startswith("m"):
                fields["doubt"] = f"line {each.line} may define how to decode it"

    def _add_attribute(self, each: DbcStatement, fields: dict[str, str]) -> None:
        name, value = fields["attribute"], fields["value"]
        is_default, definition = each.keyword != "BA_", self._definitions.get(name, {})
        if not definition and not is_default:
            outcome = "has its usual meaning" if name in _ATTRIBUTES else "is left out"
            self._note(each, f"attribute {name} is not defined, and {outcome}")
        owner, kind = _ATTRIBUTES.get(name, (None, definition.get("type", "")))
        if name == '"VFrameFormat"':
            label = _frame_format(value, definition.get("choices", ""))
            value = label if is_default else str(_FORMAT_CHOICES.index(label))
        if kind.startswith(("INT", "HEX", "FLOAT")) and not re.fullmatch(NUMBER, value.strip('"')):
            self._note(each, f"attribute {name} is left out, as its value is not a number")
        elif is_default and owner is not None:
            self._attributes.append(f"BA_DEF_DEF_ {name} {value};")
        elif is_default or fields["owner"] != owner or fields["node"]:
            return
        elif not name.endswith('LongSymbol"'):
            place = f"BO_ {_identifier(fields['id'])}" if owner else ""
            self._attributes.append(f"BA_ {name} {place} {value};")
        elif named := self._owner(fields):
            named.fields["long_name"] = value.strip('"')

    def _lines(self, identifier: int, message: _Definition) -> Iterator[str]:
        self._assign_multiplexers(message)
        signals = dict(message.signals)
        while doubts := {n: why for n, s in signals.items() if (why := _doubt(s.fields, signals))}:
            for name, why in doubts.items():
                self._note(signals.pop(name), f"signal {name} is left out, as {why}")
        names = {name: self._placeholder(each) for name, each in signals.items()}
        size = int(message.fields["size"])
        yield f"BO_ {identifier} {self._placeholder(message)}: {size} Vector__XXX"
        for name, each in signals.items():
            yield f" SG_ {names[name]} {_SIGNAL.format_map(each.fields)} Vector__XXX"
        for name, each in signals.items():
            fields, place = each.fields, f"{identifier} {names[name]}"
            if "pairs" in fields:
                yield f"VAL_ {place} {fields['pairs']};"
            if "type" in fields:
                yield f"SIG_VALTYPE_ {place} : {fields['type']};"
            if "ranges" in fields and fields["marker"].startswith("m"):
                ranges = "".join(fields["ranges"].split())
                yield f"SG_MUL_VAL_ {place} {names[fields['parent']]} {ranges};"

    def _assign_multiplexers(self, message: _Definition) -> None:
        signals = message.signals
        found = [name for name, each in signals.items() if each.fields["marker"].endswith("M")]
        found = found or [name for name, each in signals.items() if each.fields["marker"] == "m"]
        if len(found) != 1 or message.has_lost_multiplexer:
            return
        if (multiplexer := signals[found[0]]).fields["marker"] == "m":
            multiplexer.fields["marker"] = "M"
            self._note(multiplexer, f"{found[0]} is read as the multiplexer, with M in place of m")
        for each in signals.values():
            if each is not multiplexer:
                each.fields.setdefault("parent", found[0])

    def _placeholder(self, each: _Definition) -> str:
        placeholder = f"n{len(self.names)}"
        self.names[placeholder] = each.fields.get("long_name") or each.fields["name"]
        return placeholder


def _identifier(text: str) -> int:
    number = int(text, 16 if "x" in text.lower() else 10)
    return number | _EXTENDED if number > 0x7FF else number


def _frame_format(value: str, choices: str) -> str:
    """Return the entry of ``_FORMAT_CHOICES`` for a label, or for an index into ``choices``."""
    labels = {str(n): each for n, each in enumerate(re.findall(TEXT, choices) or _FORMAT_CHOICES)}
    label = labels.get(value.strip('"'), value)
    return label if label in _FORMAT_CHOICES else _FORMAT_CHOICES[0]


def _doubt(fields: dict[str, str], signals: dict[str, _Definition]) -> str:
    """Say why a signal cannot be decoded with certainty; the text is empty if it can."""
    if fields.get("type", "0") != "0" and fields["length"] not in ("16", "32", "64"):
        return f"a float cannot have {fields['length']} bits"
    if fields["marker"].startswith("m"):
        parent = signals.get(fields.get("parent", ""))
        if fields["marker"] == "m" or not parent or not parent.fields["marker"].endswith("M"):
            return "its multiplexing is unknown"
    return fields.get("doubt", "")
