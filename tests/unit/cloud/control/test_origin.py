"""A release's typed origin keeps what any version has stored."""

import json
from contextlib import closing

import pytest
from sqlalchemy import select

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.origin import Origin
from hetertrain_cloud.control.db.tables import Release
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.schemas import releases as api
from tests.support.compat.stored import RELEASES, unpacked


def text(document):
    return json.dumps(document, sort_keys=True)


@pytest.mark.variations
@pytest.mark.parametrize("commit", RELEASES[1:])  # The oldest had no releases.
def test_an_earlier_versions_origin_is_written_back_unchanged(commit, tmp_path):
    with closing(Database(f"sqlite:///{unpacked(commit, tmp_path)}/control.db")) as database:
        database.migrate()
        with database.read() as transaction:
            releases = transaction.scalars(select(Release)).all()
    assert releases
    for release in releases:
        assert isinstance(release.state, Phase)
        assert text(release.origin.as_json()) == text(release.origin_json)


def test_a_change_keeps_unknown_keys_and_adds_no_defaults():
    stored = {
        "later": [1],
        "parent": None,
        "parameters": {"a": 1, "b": 1.0, "c": True, "d": "1"},
        "evaluation": {"source": "nodes", "later": None},
        "shadow": {"groups": {}, "later": 2},
    }
    changed = Origin.model_validate(stored).changed(caveat="")
    assert text(changed.as_json()) == text(stored | {"caveat": ""})


def test_the_api_describes_each_stored_field():
    assert api.Origin.model_fields.keys() == Origin.model_fields.keys()
