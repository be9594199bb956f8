"""What is done to many nodes at once, at the API as it is."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from fastapi import FastAPI
from nicegui import Client, ui
from starlette.requests import Request

from hetertrain_cloud.client import routes
from hetertrain_cloud.console.client import ApiClient
from hetertrain_cloud.console.screens.nodes import COLUMNS, FILTERS, SCREEN
from hetertrain_cloud.console.view import View
from hetertrain_cloud.console.widgets import bulk
from hetertrain_cloud.console.widgets.bulk import ChosenNodes
from hetertrain_cloud.console.widgets.list_screen import List
from hetertrain_cloud.control.api.convention import SESSION_COOKIE
from hetertrain_cloud.control.broker.dynamic_security import DynamicSecurity
from tests.support.cloud.control import PASSWORD, control_plane, enrol

NUM_NODES = 11
REQUEST = {
    "type": "http",
    "method": "GET",
    "scheme": "https",
    "server": ("console", 443),
    "path": "/console/nodes",
    "query_string": b"",
    "headers": [],
}


class Noting(ApiClient):
    """Notes of how many nodes each order is."""

    def __init__(self, app: FastAPI, session: str) -> None:
        super().__init__(app, session, "192.0.2.1")
        self.sizes: list[int] = []

    async def send(self, request: Any, **more: Any) -> Any:
        if request.route.method != "GET":
            self.sizes.append(len(request.body["nodes"]))
        return await super().send(request, **more)


async def label_all(api: ApiClient) -> int:
    """Choose all nodes that match, as by hand, and label them; return how many were chosen."""
    with Client(ui.page("/bulk")):
        view = View(SCREEN, api, Request(REQUEST))
        await view.open()
        read = api.reader(routes.list_nodes())
        chosen = ChosenNodes(view, read, lambda: None)
        nodes = List(
            view, "Nodes", read, COLUMNS, key=lambda n: n.name, nothing=(), filters=FILTERS
        )
        chosen.follow(nodes)
        asked = nodes.filters.asked
        asked["label"] = "region=north"
        await nodes.refresh()
        gathering = asyncio.create_task(chosen._choose_all())
        await asyncio.sleep(0)
        asked["label"] = "region=south"
        await gathering
        assert not chosen.names, "another filter means other nodes"
        asked["label"] = "region=north"
        await chosen._choose_all()
        names = chosen.names
        await chosen.carry_out("label", names, {"checked": "yes"})
        assert not chosen.names, "what is done is not done again by mistake"
    return len(names)


@pytest.mark.slow
def test_all_nodes_that_match_are_changed_batch_by_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk, "PAGE", 4)
    monkeypatch.setattr(bulk, "BATCH", 5)
    with control_plane(tmp_path) as bench:
        admin = bench.client()
        enrol(bench, admin, [f"car-{n}" for n in range(NUM_NODES)], labels={"region": "north"})
        enrol(bench, admin, ["other"])
        login = {"name": "a-admin", "password": PASSWORD}
        session = admin.post("/api/v1/sessions", json=login).cookies[SESSION_COOKIE]

        api = Noting(bench.app, session)
        num_chosen = asyncio.run(label_all(api))

        assert num_chosen == NUM_NODES
        assert api.sizes == [5, 5, 1]
        labelled = admin.get("/api/v1/nodes", params={"label": "checked=yes"}).json()
        assert labelled["total"] == NUM_NODES


@pytest.mark.parametrize(("has_rights", "text"), [(True, "not yet in force"), (False, "still use")])
def test_a_revocation_that_no_broker_enforces_is_not_shown_as_a_success(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_rights: bool, text: str
) -> None:
    said: list[tuple[bool, bool]] = []
    monkeypatch.setattr(
        View, "say", lambda _, words, is_bad=False: said.append((text in words, is_bad))
    )

    async def revoke(api: ApiClient) -> None:
        with Client(ui.page("/bulk")):
            view = View(SCREEN, api, Request(REQUEST))
            await view.open()
            chosen = ChosenNodes(view, api.reader(routes.list_nodes()), lambda: None)
            await chosen.carry_out("revoke", ["car-1"], None)

    with control_plane(tmp_path) as bench:
        enrol(bench, bench.client(), ["car-1"])
        bench.plane.access = DynamicSecurity(lambda _: None) if has_rights else None
        bench.plane.live.broker_error = "connection refused"
        asyncio.run(revoke(Noting(bench.app, bench.log_in("admin").cookies[SESSION_COOKIE])))
    assert said == [(True, True)]
