import pytest

from hetertrain._data import skipped
from tests.support.logs.tables import PARSERS, writer


@pytest.fixture(autouse=True)
def reports(tmp_path_factory, monkeypatch):
    """Give each test a cache of its own, and collect what it skips."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))
    found = []
    with skipped.listening(found.append):
        yield found


@pytest.fixture(params=PARSERS)
def table(request, tmp_path):
    """Return a function that writes a header and rows, as CSV and as Parquet."""
    return writer(request.param, tmp_path)
