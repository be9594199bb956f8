"""A pytest plugin: with ``STRICT_SKIPS=1``, as in CI, a skip is a failure unless it is listed here.

An old kernel or a shallow clone would otherwise pass without the tests of the sandbox, of releases
and of earlier versions.
"""

import os

import pytest

ALLOWED = ("the other tests run as an ordinary user already", "only Mosquitto 2.0 has this defect")


def _fail_if_skipped(report):
    if report.skipped and os.environ.get("STRICT_SKIPS") == "1" and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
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
