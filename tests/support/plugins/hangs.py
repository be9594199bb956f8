"""A pytest plugin that closes two gaps in the time limits of ``pyproject.toml``."""

import pytest

_LIMIT = pytest.StashKey()


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer(item, settings):
    item.stash[_LIMIT] = settings


@pytest.hookimpl(trylast=True)
def pytest_exception_interact(node):
    """Limit the teardown of a failed test too: pytest-timeout stops its timer at a failure."""
    if _LIMIT in node.stash:
        node.config.hook.pytest_timeout_set_timer(item=node, settings=node.stash[_LIMIT])


def pytest_configure(config):
    config.pluginmanager.register(_Announcer(config))


class _Announcer:
    """Names each failed test at once, because a run that is cut off prints no summary."""

    def __init__(self, config):
        self._plugins = config.pluginmanager

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report):
        if report.failed and (terminal := self._plugins.get_plugin("terminalreporter")):
            terminal.write(f"\nfailed: {report.nodeid}\n", flush=True)
