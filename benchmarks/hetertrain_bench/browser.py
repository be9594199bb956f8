"""Chromium, as a person would use it: for pictures of the console, and to measure it."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager

from playwright.sync_api import Browser, sync_playwright

from hetertrain_core.base.errors import HetertrainError


@contextmanager
def chromium() -> Iterator[Browser]:
    """Run a browser without a window for the time of a ``with`` block.

    Raises:
        HetertrainError: there is no Chromium.
    """
    program = os.environ.get("CHROMIUM") or shutil.which("chromium")
    if program is None:
        raise HetertrainError("this needs Chromium: install it, or set CHROMIUM")
    with sync_playwright() as playwright:
        # It only visits our own console. With a page's exception alone, Chromium repeats requests
        # for each new connection's certificate, and under load gives up (ERR_TOO_MANY_RETRIES).
        flags = ["--no-sandbox", "--ignore-certificate-errors"]
        browser = playwright.chromium.launch(executable_path=program, args=flags)
        yield browser
        browser.close()
