"""What a data centre's cell ends: a revoked vehicle's session, and its own run."""

from __future__ import annotations

import queue
from pathlib import Path

import pytest

from hetertrain_core.base.errors import TransportError
from hetertrain_core.protocol import topics
from hetertrain_core.storage.store import FILE
from hetertrain_core.transport import mqtt
from tests.support.processes.data_centre import HOSTS, Centre
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]
CELL = "cell-0"


@pytest.fixture(scope="module")
def centre(tmp_path_factory: pytest.TempPathFactory):
    centre = Centre(tmp_path_factory.mktemp("centre"))
    try:
        centre.start()
        yield centre
    finally:
        centre.stop()


def connect(centre: Centre, car: str) -> tuple[mqtt.Connection, queue.Queue[mqtt.Event]]:
    folder = centre.enrol(car).parent
    endpoint = mqtt.Endpoint(
        host=HOSTS[CELL],
        port=centre.ports[CELL][0],
        client_id=car,
        ca_file=str(folder / "authority.crt"),
        certificate_file=str(folder / "node.crt"),
        key_file=str(folder / "node.key"),
    )
    events: queue.Queue[mqtt.Event] = queue.Queue()
    connection = mqtt.Connection(endpoint, (topics.inbox(car),), events.put)
    connection.start()
    assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
    return connection, events


def stop(centre: Centre) -> int:
    process = centre.processes.pop(CELL)
    process.terminate()
    return process.wait(WAIT_SECONDS)


def test_a_revocation_ends_the_session_at_a_cell(centre: Centre) -> None:
    centre.cell(CELL)
    wait_until(lambda: centre.probe(CELL), "the cell")
    (first, events), (second, others) = connect(centre, "car-1"), connect(centre, "car-2")
    try:
        centre.run("node", "revoke", "car-1")

        def is_refused() -> bool:
            event = events.get(timeout=WAIT_SECONDS)
            assert isinstance(event, mqtt.Disconnected)
            return event.error is not None and event.error.is_refusal

        wait_until(is_refused, "a refused handshake")
        assert others.empty()
    finally:
        first.stop()
        second.stop()
        stop(centre)


def left_by_a_kill(centre: Centre, job: str) -> Path:
    """Return a gateway's folder that does not say whether it holds updates; the job never ran."""
    (file := centre.directory / f"{job}.json").write_text('{"task": "no.such:Task"}')
    centre.run("job", "create", job, str(file))
    (folder := centre.directory / "volumes" / CELL / "gateways" / f"{CELL}_{job}").mkdir(
        parents=True
    )
    return folder


def gateways(centre: Centre) -> dict[str, bool]:
    cells = centre.json("shard", "list")
    return {each["job"]: each["is_up"] for cell in cells for each in cell["gateways"]}


def test_a_killed_gateway_that_never_had_a_model_leaves_no_backlog(centre: Centre) -> None:
    left_by_a_kill(centre, "later")
    centre.cell(CELL)
    wait_until(lambda: gateways(centre).get("later"), "its gateway")
    assert stop(centre) == 0, centre.logs(CELL)


def test_a_cell_that_cannot_count_its_backlog_does_not_pass_for_drained(centre: Centre) -> None:
    (left_by_a_kill(centre, "broken") / FILE).mkdir()
    centre.cell(CELL)
    wait_until(lambda: centre.events(CELL, "process_failed"), "its gateway's failure")
    centre.processes[CELL].terminate()
    wait_until(lambda: centre.json("shard", "show", CELL)["state"] == "draining", "the drain")
    assert stop(centre) == TransportError.exit_code
    centre.run("shard", "remove", CELL, code=11)
