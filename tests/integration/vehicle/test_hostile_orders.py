"""A real agent, and a cloud that orders what no control plane would."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from hetertrain._cli.broker_check.stepwise_client import StepwiseClient
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Assignment
from hetertrain_core.transport.mqtt import Endpoint
from hetertrain_vehicle.releases.stored_assignment import FILE
from tests.support.compat.stored import files
from tests.support.nodes.assignments import order
from tests.support.nodes.owners_files import OWNERS_FILES, furnish
from tests.support.nodes.publishers import FINGERPRINT
from tests.support.processes.commands import Forked
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]


def test_no_order_deletes_a_vehicles_privacy_ledger_or_data(
    broker: Mosquitto, tmp_path: Path
) -> None:
    folder, log = tmp_path / "state" / "car-1", tmp_path / "agent.log"
    before = furnish(folder)

    def send(wanted: Assignment) -> None:
        endpoint = Endpoint(host=broker.host, port=broker.port, client_id="cloud")
        with StepwiseClient(endpoint, (), lambda: WAIT_SECONDS) as cloud:
            cloud.send(topics.jobs("car-1"), pack(wanted), retain=True)

    def has_answered(num_orders: int) -> bool:
        assert agent.poll() is None, log.read_text()
        assert all((folder / name).exists() for name in before)
        return log.read_text().count("frame_refused") >= num_orders

    command = [sys.executable, "-P", "-m", "hetertrain", "vehicle", "--node", "car-1"]
    command += ["--broker-host", broker.host, "--broker-port", str(broker.port)]
    command += ["--fleet-key", FINGERPRINT, "--allow-weak-sandbox"]
    with log.open("wb") as output:
        agent = Forked(command, cwd=tmp_path, stdout=output, stderr=output)
    try:
        for number, package in enumerate(OWNERS_FILES, 1):
            send(order(number, "air", package=package))
            wait_until(lambda number=number: has_answered(number), f"the refusal of {package}")
        send(order(9))
        wait_until((folder / FILE).exists, "the next good order")
    finally:
        agent.kill()
        agent.wait(WAIT_SECONDS)
    assert before.items() <= files(folder).items()
