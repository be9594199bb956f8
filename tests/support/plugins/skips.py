"""A pytest plugin that ends a run with the tests that a missing program left out.

With ``STRICT_SKIPS=1``, as in CI, a skip is a failure unless it is listed here. An old kernel, a
shallow clone or a failed installation would otherwise pass without the tests that need them.
"""

import os
from collections import Counter, defaultdict

import pytest

from hetertrain_core.base.text import many
from tests.support.programs import MISSING

ALLOWED = (
    "only root can act as other users",
    "only script/test-gpu has a real GPU",
    "only the stand-in can be made to share the machine's memory",
)
FILES_SHOWN = 8


def _reason(report):
    return report.longrepr[2].removeprefix("Skipped: ")


def _fail_if_skipped(report):
    if report.skipped and os.environ.get("STRICT_SKIPS") == "1" and not hasattr(report, "wasxfail"):
        reason = _reason(report)
        if reason not in ALLOWED:
            report.outcome = "failed"
            report.longrepr = f"skipped, which STRICT_SKIPS does not allow: {reason}"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    return _fail_if_skipped((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return _fail_if_skipped((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)  # The outermost wrapper prints last.
def pytest_terminal_summary(terminalreporter):
    result = yield
    left_out = defaultdict(Counter)
    for report in terminalreporter.stats.get("skipped", ()):
        if (reason := _reason(report)).startswith(MISSING):
            left_out[reason][report.fspath] += 1
    if left_out:
        terminalreporter.section("tests that were left out", yellow=True)
    for reason, files in sorted(left_out.items()):
        terminalreporter.line(reason)
        for file, count in files.most_common(FILES_SHOWN):
            terminalreporter.line(f"{count:5} in {file}")
        if rest := files.most_common()[FILES_SHOWN:]:
            terminalreporter.line(f"{sum(n for _, n in rest):5} in {many(len(rest), 'more file')}")
    return result
