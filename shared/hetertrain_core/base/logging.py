"""Logging for all parts: structlog, one event name per fact, fields after; secrets are masked
whoever logs them. The last lines are kept in memory, as they went out.
"""

import logging as standard_logging
import re
import sys
import warnings
from collections import deque
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any, TextIO, cast

import structlog

from hetertrain_core.base.config import SECRET_WORDS

Logger = structlog.typing.FilteringBoundLogger
"""Logs events with fields."""
LINES_KEPT = 200
LINE_CHARACTERS_KEPT = 500
"""So that what is kept takes some ten KiB, a few hundred at most."""
CHILD_LINES_KEPT = 50
"""Half of what an operator gets, so that neither a task nor its agent crowds the other out."""
_COLOUR = re.compile(r"\x1b\[[0-9;]*m")
_options: dict[str, Any] = {"level": "info", "json": False}
_numbers = count()
_Lines = deque[tuple[int, str]]


@dataclass(slots=True)
class _Kept:
    """The last lines, with numbers that give their order."""

    own: _Lines = field(default_factory=lambda: deque(maxlen=LINES_KEPT))
    of_children: _Lines | None = field(default_factory=lambda: deque(maxlen=CHILD_LINES_KEPT))
    """None: no lines of either kind are kept now."""


_kept = _Kept()


def configure(level: str = "info", *, json: bool = False) -> None:
    """Log to standard error from ``level`` on: for people, or one JSON object per line."""
    _options.update(level=level, json=json)
    # On Windows, structlog raises if it is asked for colours and colorama is not installed.
    has_colours = not json and sys.platform != "win32" and sys.stderr.isatty()
    renderer: Any = (
        structlog.processors.JSONRenderer()
        if json
        else structlog.dev.ConsoleRenderer(colors=has_colours)
    )
    structlog.configure(
        processors=[
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            _mask_secrets,
            structlog.processors.format_exc_info,
            renderer,
            _keep_lines,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(
            standard_logging.getLevelNamesMapping()[level.upper()]
        ),
        # Looked up at each use: whoever replaces standard error gets the log. PrintLogger would
        # write a line and its end apart, so another thread's line could come between them.
        logger_factory=lambda *_: structlog.WriteLogger(cast(TextIO, _Unfailing(sys.stderr))),
    )


def configure_once(level: str) -> None:
    """Log to standard error in a user's program, unless that has configured structlog itself."""
    if not structlog.is_configured():
        configure(level)


@contextmanager
def configured_briefly(level: str) -> Iterator[None]:
    """Do what ``configure_once`` does, but only within the block."""
    was_configured = structlog.is_configured()
    configure_once(level)
    try:
        yield
    finally:
        if not was_configured:
            structlog.reset_defaults()


def options() -> dict[str, Any]:
    """Return the arguments with which ``configure`` makes a child log as this process does."""
    return dict(_options)


def capture_libraries() -> None:
    """Give libraries' warnings and errors, which Python would print bare, the log's format."""
    standard_logging.lastResort = _LibraryHandler(standard_logging.WARNING)
    warnings.showwarning = lambda message, category, *_, **__: get_logger().warning(
        "library_message", library=category.__name__, text=str(message)
    )


class _LibraryHandler(standard_logging.Handler):
    def emit(self, record: standard_logging.LogRecord) -> None:
        log = get_logger(library=record.name)
        write = log.error if record.levelno >= standard_logging.ERROR else log.warning
        try:
            write("library_message", text=record.getMessage(), exc_info=record.exc_info)
        except TypeError, ValueError:  # Its arguments do not fit its text.
            self.handleError(record)


def last_lines() -> tuple[str, ...]:
    """Return the last lines of this process and its task, the newest last; any thread may ask."""
    own, others = list(_kept.own), list(_kept.of_children or ())
    if others:
        own = own[len(others) - 2 * CHILD_LINES_KEPT :]
    return tuple(line for _, line in sorted(own + others))


def withhold_lines(*, is_private: bool) -> None:
    """Forget the last lines and keep none during a private job, or a later job would share them."""
    if is_private:
        _kept.of_children = None
        _kept.own.clear()
    elif _kept.of_children is None:
        _kept.of_children = deque(maxlen=CHILD_LINES_KEPT)


def child_line_keeper() -> Callable[[str], None] | None:
    """Return what keeps a child's lines until they are next withheld; None: they are now."""
    return None if _kept.of_children is None else partial(_keep, _kept.of_children)


def _keep(lines: _Lines, line: str) -> None:
    lines.append((next(_numbers), _COLOUR.sub("", line)[:LINE_CHARACTERS_KEPT]))


def _keep_lines(_logger: Any, _method: str, text: Any) -> Any:
    """Keep the lines of a rendered event, and pass it on unchanged."""
    # Of a traceback longer than all that is kept, the end says what happened.
    if _kept.of_children is not None:
        for line in text.splitlines()[-LINES_KEPT:]:
            _keep(_kept.own, line)
    return text


class _Unfailing:
    """A stream for logs: a full disk must not end who reports it."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        with suppress(OSError):
            return self._stream.write(text)
        return 0

    def flush(self) -> None:
        with suppress(OSError):
            self._stream.flush()


def get_logger(**bound: Any) -> Logger:
    """Return a logger with fields that all its events carry."""
    return cast(Logger, structlog.get_logger(**bound))


def silent_logger() -> Logger:
    """Return a logger that says nothing, and costs nothing."""
    silent = structlog.make_filtering_bound_logger(standard_logging.CRITICAL)
    return cast(
        Logger,
        structlog.wrap_logger(None, processors=[], wrapper_class=silent).bind(),
    )


def _mask_secrets(
    _logger: Any, _method: str, event: MutableMapping[str, Any]
) -> MutableMapping[str, Any]:
    for key in event:
        if any(secret in key.lower() for secret in SECRET_WORDS):
            event[key] = "**********"
    return event
