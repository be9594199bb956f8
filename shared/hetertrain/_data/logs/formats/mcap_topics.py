"""Collects the samples of an MCAP topic, and keeps its publishers and named array entries apart."""

import re
from array import array
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np

from hetertrain._data.logs.formats.mcap_fields import (
    NUMBERS,
    Label,
    MessageField,
    Steps,
    child,
    fields,
    labels,
    source_of,
)
from hetertrain._data.logs.formats.mcap_stamps import StampedSignal, capture_times, stamp_of
from hetertrain._data.logs.log import Signal, SignalSelection
from hetertrain_core.base.text import printable

FIELDS_MAX, SOURCES_MAX = 10_000, 256
_LAYOUTS_MAX = 1_024

Column = tuple["array[float]", "array[float]", "array[float]", "array[int]"]
"""The log times, stamps, values and rows of a field's samples."""
Source = tuple[int, str]
"""The number of a channel, and the name that a message gives its publisher."""


class Topic:
    """The fields of one topic, and the samples of the selected ones."""

    def __init__(self, name: str, selection: SignalSelection) -> None:
        self.name, self.selection = name, selection
        names = {each.removeprefix(f"{name}.") for each in selection.names or ()}
        self.wanted = {each for each in names if not each.startswith("/")}
        # The first part of a name may be a publisher.
        self.wanted |= {each.partition(".")[2] for each in self.wanted if "." in each}
        self.columns: dict[str, Column] = {}
        self.source: Source | None = None
        self.warnings: set[str] = set()
        """What ``signals`` has found wrong with the stamps."""
        self._meanings: dict[str, str] = {}
        self._mixed: set[str] = set()
        """The names with an index that stands for different entries in different messages."""
        self._sources: dict[Source, int] = {}
        self._turn_rows, self._turn_sources = array("q"), array("q")

    def columns_for(self, field: MessageField) -> Iterator[Column]:
        """Note that a field occurs; yield the columns that its samples must be added to."""
        for name in dict.fromkeys((field.name, field.indexed_name)):
            if name in self.columns or len(self.columns) < FIELDS_MAX:
                if self._meanings.setdefault(name, field.name) != field.name:
                    self._mixed.add(name)
                column = self.columns.setdefault(
                    name, (array("d"), array("d"), array("d"), array("q"))
                )
                if self.selection.names is None or name in self.wanted:
                    yield column

    def switch_source(self, source: Source, row: int) -> None:
        """Attribute the messages from this row on to a source."""
        self.source = source
        self._turn_rows.append(row)
        self._turn_sources.append(self._sources.setdefault(source, len(self._sources)))

    def signals(self, assumptions: set[str]) -> Iterator[Signal]:
        """Yield a signal for each field, or for each of the publishers that take turns in it."""
        if self._mixed:
            example = printable(f"{self.name}.{self._meanings[min(self._mixed)]}")
            assumptions.add(f"Array entries that change places are read by name, as in {example}.")
        for name, column in self.columns.items():
            if name in self._mixed:
                continue
            log_times, stamps, values, rows = map(np.asarray, column)
            for origin, own in self._origins(name, rows, assumptions):
                kept = own if self.selection.wants(name, origin) else slice(0)
                times, warnings = capture_times(self.name, logged := log_times[kept], stamps[kept])
                self.warnings.update(warnings)
                kind = Signal if times is logged else partial(StampedSignal, log_times=logged)
                yield kind(name, "", times, values[kept], origin, rows=rows[kept])

    def _origins(
        self, name: str, rows: Any, assumptions: set[str]
    ) -> list[tuple[tuple[str, ...], Any]]:
        """Return the origins of a field's signals, each with an index of its samples."""
        whole, is_wanted = (self.name,), self.selection.wants(name, (self.name,))
        if not len(rows) or (is_wanted and len(self._sources) == 1):
            return [(whole, slice(None))]
        turns = np.searchsorted(self._turn_rows, rows, "right") - 1
        numbers = np.asarray(self._turn_sources)[turns]
        distinct, sources = np.unique(numbers).tolist(), list(self._sources)
        # Sources that only follow each other are one publisher that was restarted or renamed.
        take_turns = np.count_nonzero(np.diff(numbers)) >= len(distinct)
        is_split = (take_turns or not is_wanted) and len(distinct) <= SOURCES_MAX
        if take_turns:
            outcome = "signals of their own" if is_split else "too many names to be kept apart"
            assumptions.add(f"The publishers of {printable(self.name)} have {outcome}.")
        if not is_split:
            return [(whole, slice(None))]
        counts, origins = Counter(sources[number][1] for number in distinct), []
        for number in distinct:
            channel, label = sources[number]
            if not label or counts[label] > 1:
                label = f"{label}_channel{channel}".lstrip("_")
            origins.append((label.lstrip("/"), numbers == number))
        return [((self.name, label), own) for label, own in origins]


class Subscriber:
    """Decodes the messages of one channel, and adds their samples to its topic."""

    def __init__(self, topic: Topic, channel: int, decode: Callable[[bytes], Any]) -> None:
        self._topic, self._channel, self._decode = topic, channel, decode
        self._layouts: dict[tuple[Label, ...], _Layout] = {}
        self._seen_keys: set[str] = set()
        self._label_keys: dict[str | int, None] = {}
        self.is_needed = True
        """Whether a later message may have a selected field."""

    def add(self, content: bytes, seconds: float, row: int) -> None:
        """Add a message; raise what its decoder raises."""
        message, topic = self._decode(content), self._topic
        is_dict = type(message) is dict
        if not self._layouts or (is_dict and not self._seen_keys.issuperset(message)):
            self._seen_keys.update(message if is_dict else ())
            self._label_keys |= {steps[0]: None for steps, _ in labels(message)}
        found = tuple(labels(message, self._label_keys)) if self._label_keys else ()
        if (layout := self._layouts.get(found)) is None:
            if len(self._layouts) >= _LAYOUTS_MAX:
                self._layouts.clear()
            layout = self._layouts[found] = _Layout(topic, (self._channel, source_of(found)))
        if layout.source is not topic.source:
            topic.switch_source(layout.source, row)
        if layout.is_searching:
            layout.search(message)
            self.is_needed = bool(layout.is_searching or layout.columns)
        outer = stamp_of(message)
        for steps, (times, stamps, values, rows) in layout.columns:
            value, stamp = message, outer
            try:
                for step in steps:
                    value = child(value, step)
                    # The entries of an array may have their own stamps, as in ROS's TFMessage.
                    stamp = stamp_of(value) if type(step) is int and not stamp else stamp
            except LookupError, AttributeError, TypeError:
                continue
            values.append(value if type(value) in NUMBERS else np.nan)
            times.append(seconds)
            stamps.append(stamp / 1e9)
            rows.append(row)


class _Layout:
    """Knows where the selected fields are in the messages that have the same labels."""

    def __init__(self, topic: Topic, source: Source) -> None:
        self._topic, self.source = topic, source
        self.columns: list[tuple[Steps, Column]] = []
        self.is_searching = True
        self._seen: set[Steps] = set()
        self._missing = set(topic.wanted)
        self._roots = {n[: m.start()] for n in self._missing for m in re.finditer(r"[.[]|$", n)}
        """The keys of a JSON message under which a missing field can be."""

    def search(self, message: Any) -> None:
        is_dict = type(message) is dict
        if self._seen and self._missing and is_dict and self._roots.isdisjoint(message):
            return
        for field in fields(message, MessageField()):
            if field.steps not in self._seen and len(self._seen) < FIELDS_MAX:
                self._seen.add(field.steps)
                self._missing -= {field.name, field.indexed_name}
                self.columns += [(field.steps, each) for each in self._topic.columns_for(field)]
        if not is_dict:  # Its type has no other fields.
            self._missing = {n for n in self._missing if hasattr(message, re.split(r"[.[]", n)[0])}
        self._roots = {r for r in self._roots if any(n.startswith(r) for n in self._missing)}
        self.is_searching = self._topic.selection.names is None or bool(self._missing)
