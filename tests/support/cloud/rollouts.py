"""A control plane with releases that need no export."""

from __future__ import annotations

import base64

from hetertrain_cloud.control import alerts
from hetertrain_cloud.control.db.origin import Origin
from hetertrain_cloud.control.db.tables import Release
from hetertrain_cloud.control.releases import releases, shadows
from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.messages import ReleaseState
from hetertrain_core.releases.packages.packages import sign_release
from tests.support.cloud.control import Bench, enrol, say
from tests.support.nodes.publishers import ANNA, LIST
from tests.support.nodes.releases import as_shadow, make_release

ORIGIN = Origin(
    digest="",
    package=None,
    num_contributors=0,
    parameters={},
    metrics={},
    groups={},
    contributors={},
)


class Cloud:
    """Its vehicles are car-0, car-1 and so on; releases are named by their numbers."""

    def __init__(self, bench: Bench, num_vehicles: int) -> None:
        self.bench, self.client = bench, bench.client()
        self.store, self.digests = bench.directory / "store", {}
        names = [f"car-{i}" for i in range(num_vehicles)]
        enrol(bench, self.client, names, labels={"region": "north"})
        self.restart()

    def restart(self) -> None:
        self.rollouts = Rollouts(self.bench.plane)

    def release(self, watch="error <= 0.2 for 5s", interface=None, **wanted) -> bytes:
        with self.bench.plane.change("test") as change:
            new = releases.NewRelease(job="slope", watch=watch, **wanted)
            row = releases.create(change, new, 1, ORIGIN.changed(is_shadow=new.shadow))
            more = {"interface": interface} if interface else {}
            made = make_release(self.store, row.number, row.watch, **more)
            self.digests[row.number], signed, _ = made
            releases.end_export(change, row.name, signed.manifest.decode(), signed.packed, "")
            self._signed = signed
            signed = unpack(as_shadow(signed).releases[0]) if new.shadow else signed
            releases.sign(change, row, signed, needs_approval=False)
        return row.frame

    def promote(self, number) -> None:
        with self.bench.plane.change("test") as change:
            row = change.find(Release, f"slope-{number}")
            status = shadows.status_of(change.transaction, row).to_store()
            releases.promote(change, row, self._signed, status, share=None, needs_approval=False)

    def say(self, number, *cars, state="in_use", is_online=True, **said) -> None:
        states = (ReleaseState(release=self.digests[number], state=state, **said),)
        for car in cars:
            say(self.bench, f"car-{car}", releases=states, is_online=is_online)

    def roll_back(self, number) -> None:
        with self.bench.plane.change("test") as change:
            releases.roll_back(change, change.find(Release, f"slope-{number}"), "by hand")

    def frames(self, car=0, region="north") -> tuple[bytes, ...]:
        self.rollouts.advance()
        return self.rollouts.frames(f"car-{car}", {"region": region})

    def show(self, number, more=""):
        self.rollouts.advance()
        return self.client.get(f"/api/v1/releases/slope-{number}{more}").json()

    def alerts(self) -> dict[str, str]:
        self.rollouts.advance()
        return {a.code: a.text for a in alerts.alerts(self.bench.plane) if a.kind == "release"}


def retry_body(shown, number: int) -> dict[str, object]:
    """Return the request that offers a release again, given the API's description of it."""
    signed = sign_release(shown["manifest"].encode(), "anna", ANNA, LIST, retry=number)
    parts = {"publishers": LIST, "signature": signed.signature}
    encoded = {name: base64.b64encode(each).decode() for name, each in parts.items()}
    return {"number": number, "publisher": "anna"} | encoded
