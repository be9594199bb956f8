"""An upgrade lets stored jobs suspend faulty vehicles, unless an operator has chosen otherwise."""

import json
import sqlite3
from contextlib import closing

import pytest

from hetertrain_cloud.control.db.database import Database
from tests.support.compat.old_fleet import query
from tests.support.compat.stored import unpacked

BEFORE, SINCE = "d8b51e9a", "71d8118a"
"""The last release whose default was ``alert``, and the first that suspended."""
LOGIN = "token_created", {"scopes": ["releases:rollback"]}
"""The earlier release had no such scope."""


def entry(action, outliers, *, evaluates=True):
    return action, {"specification": {"outliers": outliers, "evaluate_on_nodes": evaluates}}


def created(outliers, **more):
    return entry("job_created", outliers, **more)


def changed(outliers, **more):
    return entry("job_changed", outliers, **more)


CASES = {
    "the old default": (BEFORE, [created("alert")], "suspend"),
    "the old default, changed since": (
        BEFORE,
        [created("alert"), LOGIN, changed("alert")],
        "suspend",
    ),
    "evaluation came later": (
        BEFORE,
        [created("alert", evaluates=False), changed("alert")],
        "suspend",
    ),
    "the audit trail was pruned": (BEFORE, [LOGIN, ("other", changed("alert")[1])], "suspend"),
    "an earlier job of its name chose": (
        BEFORE,
        [created("suspend"), changed("alert"), created("alert")],
        "suspend",
    ),
    "the stand-in without evaluation": (SINCE, [created("alert", evaluates=False)], "suspend"),
    "chosen by a change": (BEFORE, [created("suspend"), changed("alert")], "alert"),
    "chosen at its creation": (SINCE, [created("alert"), changed("alert")], "alert"),
    "chosen after an upgrade": (BEFORE, [LOGIN, created("alert")], "alert"),
    "chosen with evaluation": (
        SINCE,
        [created("alert", evaluates=False), changed("alert")],
        "alert",
    ),
    "ignore": (BEFORE, [created("ignore")], "ignore"),
}


def store(path, entries):
    """Add entries to the audit trail, and give the job the options of the last one."""
    (text,) = query(path, "SELECT specification FROM job")
    specification, before = json.loads(text), None
    with closing(sqlite3.connect(path)) as database, database:
        for number, (action, after) in enumerate(entries, 1000):
            kind = "job" if action.startswith("job") else "token"
            values = json.dumps(before if action == "job_changed" else None), json.dumps(after)
            database.execute(
                "INSERT INTO audit_entry VALUES (?, '2027-01-09', '', ?, ?, 'fleet', ?, ?, ?, ?)",
                (number, action, kind, *values, str(number), str(number)),
            )
            if "specification" in after:
                specification, before = specification | after["specification"], after
        database.execute("UPDATE job SET specification = ?", (json.dumps(specification),))
    return specification


@pytest.mark.parametrize("case", CASES)
def test_a_stored_job_keeps_alert_only_if_an_operator_has_chosen_it(case, tmp_path):
    commit, entries, expected = CASES[case]
    path = unpacked(commit, tmp_path) / "control.db"
    before = store(path, entries)

    with closing(Database(f"sqlite:///{path}")) as database:
        database.migrate()

    (text,) = query(path, "SELECT specification FROM job")
    assert json.loads(text) == before | {"outliers": expected}
