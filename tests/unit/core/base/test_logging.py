"""The log's lines stay whole when threads and processes share standard error."""

import json
import sys
from types import SimpleNamespace

import structlog

from hetertrain_core.base import logging


def test_a_line_and_its_end_are_one_write_that_no_other_line_can_split(monkeypatch):
    writes, before = [], structlog.get_config()
    monkeypatch.setattr(sys, "stderr", SimpleNamespace(write=writes.append, flush=lambda: None))
    monkeypatch.setattr(logging, "_options", logging.options())
    try:
        logging.configure(json=True)
        logging.get_logger().warning("disconnected")
    finally:
        structlog.configure(**before)

    (line,) = writes
    assert (json.loads(line)["event"], line[-1]) == ("disconnected", "\n")
