"""A query's result is shared only where nothing can change it."""

from contextlib import closing
from itertools import count

import pytest

from hetertrain_cloud.control.db.database import Database, once


@pytest.fixture
def database(tmp_path):
    with closing(Database(f"sqlite:///{tmp_path / 'control.db'}")) as made:
        yield made


def test_a_reader_runs_each_query_once_and_the_next_reader_runs_it_again(database):
    query = count().__next__
    with database.read() as transaction:
        assert [once(transaction, key, query) for key in "aba"] == [0, 1, 0]
    with database.read() as transaction:
        assert once(transaction, "a", query) == 2


def test_a_writer_runs_a_query_each_time(database):
    query = count().__next__
    with database.begin() as transaction:
        assert [once(transaction, "a", query) for _ in range(2)] == [0, 1]
