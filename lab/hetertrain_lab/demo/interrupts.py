"""Lets long work end early on a signal, and keep what it has."""

import signal
import threading
from types import FrameType


def listen_for_interrupts() -> threading.Event:
    """Return an event that Ctrl-C or SIGTERM sets; the report of what there is is still written."""
    interrupted = threading.Event()

    def interrupt(_number: int, _frame: FrameType | None) -> None:
        interrupted.set()

    signal.signal(signal.SIGINT, interrupt)
    signal.signal(signal.SIGTERM, interrupt)
    return interrupted
