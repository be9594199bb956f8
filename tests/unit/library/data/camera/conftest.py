import pytest

from hetertrain._data import skipped
from hetertrain._data.logs import cache_files
from tests.support.logs.camera import write_log


@pytest.fixture(autouse=True)
def reports(tmp_path_factory):
    found = []
    with cache_files.using(tmp_path_factory.mktemp("cache")), skipped.listening(found.append):
        yield found


@pytest.fixture
def drive(tmp_path):
    """A folder with a log of eight seconds."""
    return write_log(tmp_path / "drive").parent
