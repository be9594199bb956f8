"""Activity: every change, who made it, and what it changed; and whether the record is complete."""

import json
from collections.abc import Iterator, Mapping
from operator import itemgetter
from typing import Any

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.view import Screen, View, link_cell
from hetertrain_cloud.console.widgets.elements import (
    Copy,
    Region,
    button,
    callout,
    card,
    facts,
    moment,
    tag,
)
from hetertrain_cloud.console.widgets.forms import Dialog
from hetertrain_cloud.console.widgets.list_screen import (
    Action,
    Columns,
    List,
    ListColumn,
    ListFilter,
    ListTable,
)
from hetertrain_cloud.schemas.system import Entry, Verification
from hetertrain_cloud.text import audit_text

SECONDS = 5.0
KINDS = {
    "node": "nodes",
    "claim": "enrolment tokens",
    "job": "jobs",
    "release": "releases",
    "question": "queries",
    "user": "users",
    "token": "API tokens",
}
FILTERS = (
    ListFilter("object", "Exact name", "search"),
    ListFilter("actor", "User", "text"),
    ListFilter("since", "From", "datetime-local"),
    ListFilter("until", "Until", "datetime-local"),
    ListFilter("kind", "Kind", options=list(KINDS.items()), write=words.label),
)


def changed_thing(entry: Entry) -> dict[str, str]:
    """Return a cell with the way to what was changed, if it has a page."""
    name, kind = entry.object, entry.kind
    has_page = kind in ("node", "job", "release", "question")
    return link_cell(f"{kind}s", name) if has_page else {"text": name}


COLUMNS: Columns[Entry] = (
    ListColumn("Change", audit_text.change),
    ListColumn("Object", changed_thing, "link"),
    ListColumn("By", lambda each: words.actor(each.actor)),
    ListColumn("When", lambda each: each.at, "date"),
    ListColumn("Entry", lambda each: each.number, "number", phone=False),
)
CHANGES: Columns[Mapping[str, object]] = (
    ListColumn("Field", itemgetter("name")),
    ListColumn("Before", itemgetter("before"), "code"),
    ListColumn("After", itemgetter("after"), "code"),
)


def difference(
    before: Mapping[str, Any] | None, after: Mapping[str, Any] | None
) -> tuple[list[dict[str, str]], int]:
    """Return the fields that differ (name, before, after), and how many are the same."""
    old, new = dict(_fields(before or {})), dict(_fields(after or {}))
    names = list(dict.fromkeys([*old, *new]))
    changes = [
        {"name": name, "before": old.get(name, ""), "after": new.get(name, "")}
        for name in names
        if old.get(name) != new.get(name)
    ]
    return changes, len(names) - len(changes)


def _fields(value: Mapping[str, Any], path: str = "") -> Iterator[tuple[str, str]]:
    for name, each in value.items():
        if isinstance(each, Mapping) and each:
            yield from _fields(each, f"{path}{name}.")
        else:
            yield f"{path}{name}", each if isinstance(each, str) else json.dumps(each)


def show_verification(found: Verification) -> None:
    """Show whether the record is complete."""
    entries = words.many(found.entries, "entry", "entries")
    if found.broken_at is None:
        text = "Keep this digest elsewhere, to detect a replacement of the whole trail."
        with callout(f"The audit trail is intact: {entries}.", text, "good"):
            Copy("Digest of the newest entry", found.head)
    else:
        callout(
            f"Entry {found.broken_at:,} was altered or removed.",
            f"The {entries} before it are unchanged. Somebody has written to the database without "
            "the control plane: compare it with a backup.",
            "bad",
        )


def show_entry(view: View, entry: Entry) -> None:
    """Show what an entry changed."""
    changes, num_same = difference(entry.before, entry.after)
    title = f"{audit_text.change(entry).capitalize()}: {entry.object}"
    with Dialog(view, title, is_wide=True) as dialog:
        facts(
            {
                "By": words.actor(entry.actor),
                "When": lambda: moment(entry.at, ago=False),
                "Entry": f"{entry.number:,}",
                "Digest": lambda: tag("code", entry.digest),
            }
        )
        if changes:
            ListTable("Changed fields", CHANGES, key=itemgetter("name")).show(changes)
        same = words.many(num_same, "other field")
        tag("p", f"{same} unchanged." if changes else "No field was changed.", "note")
        with tag("div", "", "row row-end"):
            button("Close", dialog.close, "button-primary")


async def build(view: View) -> None:
    """Make the screen."""

    async def verify() -> None:
        if found := await view.attempt(view.api.send(routes.verify_entries())):
            verified.show(found)

    with view.head():
        button("Verify the audit trail", verify)
    verified = Region(show_verification)
    with card("", "card-flush"):
        entries = List(
            view,
            "Changes, newest first",
            view.api.reader(routes.list_entries()),
            COLUMNS,
            [Action("Show", lambda entry: show_entry(view, entry))],
            key=lambda each: each.number,
            nothing=("No change yet", "Every change to the fleet appears here."),
            filters=FILTERS,
            is_log=True,
        )
    await view.live(entries.refresh, SECONDS)


SCREEN = Screen("/audit", "Activity", build, "audit:read", "Activity", "Activity")
