"""Settings: what the control plane runs on, and the settings that are in force."""

from collections.abc import Sequence
from functools import partial

from hetertrain_cloud.client import routes
from hetertrain_cloud.console import words
from hetertrain_cloud.console.view import Screen, View
from hetertrain_cloud.console.widgets.elements import (
    Copy,
    Region,
    callout,
    card,
    empty,
    facts,
    moment,
    tag,
)
from hetertrain_cloud.console.widgets.forms import FormField
from hetertrain_cloud.console.widgets.list_screen import Columns, ListColumn, ListTable
from hetertrain_cloud.schemas.system import ConnectedBroker, SettingShown, SettingsShown

SECONDS = 15.0
DATABASES = {"sqlite": "SQLite", "postgresql": "PostgreSQL"}
BROKERS = {
    "mosquitto": "Mosquitto",
    "external": "external, with access rights that its operator manages",
    "embedded": "embedded, without access control",
}
SHARE_LOW = 0.1
CERTIFICATES = {
    "the broker": "Broker",
    "the API": "HTTPS",
    "the control": "Control plane",
    "the aggregator": "Aggregators",
}
"""What the cloud's own certificates are for, by the API's names."""


def origin(setting: SettingShown) -> dict[str, str]:
    """Say whether a setting was given."""
    is_given = setting.is_given
    return {"text": "set", "tone": "busy"} if is_given else {"text": "default", "tone": "quiet"}


COLUMNS: Columns[SettingShown] = (
    ListColumn("Setting", lambda each: each.name, "code"),
    ListColumn("Origin", origin, "pill"),
    ListColumn("Value", lambda each: each.value, "code"),
    ListColumn("Description", lambda each: each.description),
)


def matching(settings: Sequence[SettingShown], text: str) -> list[SettingShown]:
    """Return the settings that have all words of a text somewhere in them."""
    wanted = text.lower().split()
    texts = [f"{s.name} {s.description} {s.value} {s.variable}".lower() for s in settings]
    return [s for s, has in zip(settings, texts, strict=True) if all(w in has for w in wanted)]


def replica_facts(found: SettingsShown) -> dict[str, str]:
    """Name the leader and the followers, and mark the one that serves this page."""
    names: dict[bool, list[str]] = {True: [], False: []}
    for each in found.replicas:
        is_marked = each.name == found.replica and len(found.replicas) > 1
        names[each.is_leader].append(each.name + " (this one)" * is_marked)
    followers = {"Followers": ", ".join(names[False])} if names[False] else {}
    return {"Leader": ", ".join(names[True]) or "none"} | followers


def show_machine(found: SettingsShown) -> None:
    """Show what the control plane runs on."""
    free, size = found.disk_free_share, words.size(found.disk_free_bytes)
    facts(
        {
            "Heter-Train": found.version,
            "Python": found.python,
            "Machine": found.machine,
            "Database": DATABASES.get(found.database, found.database),
            "Disk": free is not None and f"{size} free, {free:.0%} of the disk",
            **replica_facts(found),
        }
    )
    if free is not None and free < SHARE_LOW:
        callout("The disk is almost full.", "Free some space, or keep fewer versions.", "warning")


def show_broker(found: ConnectedBroker) -> None:
    """Show where nodes find the broker, and whether it works."""
    facts(
        {
            "Kind": BROKERS.get(found.kind, found.kind),
            "Address": f"{found.host}:{found.port}",
            "Protocol": "MQTT 5 over TLS" if found.is_tls else "MQTT 5, not encrypted",
            "WebSocket path": found.websocket_path,
        }
    )
    if found.error:
        callout("The control plane cannot reach it.", words.sentence(found.error), "bad")
    if found.access_error:
        callout("Its access rules are outdated.", words.sentence(found.access_error), "bad")


def show_certificates(found: SettingsShown) -> None:
    """Show when the fleet's authority and the cloud's own certificates expire."""
    tag("p", "Valid until", "muted")
    expiry = {"Fleet CA": found.authority.expires_at}
    expiry |= {CERTIFICATES.get(c.name, c.name): c.expires_at for c in found.certificates}
    facts({name: partial(moment, at, ago=False) for name, at in expiry.items()})
    Copy("CA fingerprint (SHA-256)", found.authority.fingerprint)


async def build(view: View) -> None:
    """Make the screen."""
    settings: list[SettingShown] = []

    def show(_: str = "") -> None:
        found = matching(settings, str(search.value))
        table.show(found)
        table.set_visibility(bool(found))
        nothing.show(not found)

    async def refresh() -> None:
        found = await view.api.send(routes.show_settings())
        settings[:] = found.settings
        machine.show(found)
        broker.show(found.broker)
        certificates.show(found, key=(found.authority, found.certificates))
        show()

    view.head()
    with tag("div", "", "grid"):
        with card("Control plane"):
            machine = Region(show_machine, "stack")
        with card("Broker"):
            broker = Region(show_broker, "stack")
        with card("Certificates"):
            certificates = Region(show_certificates, "stack")
    with card("", "card-flush"):
        with tag("div", "", "row filters"):
            name = "Find a setting"
            search = FormField(name, kind="search", quiet=True, placeholder=name, on_value=show)
            text = "Settings are read at startup. Secrets are not shown."
            tag("p", text, "note")
        table = ListTable("Settings", COLUMNS, key=lambda each: each.name)
        nothing = Region[bool](
            lambda is_empty: is_empty and empty("Nothing matches", "Try another word.")
        )
    await view.live(refresh, SECONDS)


SCREEN = Screen("/settings", "Settings", build, "settings:read", "Settings", "Control plane")
