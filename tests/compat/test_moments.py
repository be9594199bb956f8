"""The fleet's second moment in real processes, beside an agent of the last release."""

import os
import signal

import pytest

from hetertrain._sandbox.sandbox import weaknesses
from hetertrain._task import layout_of, load_task
from hetertrain_cloud.aggregator.replay import replay
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import FleetMoments
from hetertrain_core.transport import mqtt
from tests.support.builders import make_state
from tests.support.compat.old_nodes import TODAY, fleet, processes
from tests.support.processes.over_the_air import TASK, create, fleet_of, write_data
from tests.support.waiting import WAIT_SECONDS, wait_until

__all__ = ["fleet", "processes"]

pytestmark = [
    pytest.mark.broker,
    pytest.mark.slow,
    pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support"),
]
JOB, BEHIND = "slope", ("behind-1", "behind-2")
CONNECTED = '"cell": "cloud", "event": "connected"'
ADAM = TASK.replace("optim.SGD", "optim.Adam").replace(
    "def loss(self, model, batch):",
    "def loss(self, model, batch):\n        import time; time.sleep(0.02)",  # This spares the CPU.
)


def hear(fleet, node, topic, is_wanted, *said):
    """Listen with a node's credential until a wanted message comes, and return that."""
    (connection, events), found = fleet.connect(node, topic), []

    def has_come():
        while not events.empty():
            match events.get():
                case mqtt.Connected():
                    connection.publish(said)
                case mqtt.Received(_, frame) if is_wanted(message := unpack(frame)):
                    found.append(message)
        return bool(found)

    try:
        wait_until(has_come, f"a message on {topic}")
    finally:
        connection.stop()
    return found[0]


def test_moments_pass_a_gateway_and_survive_a_killed_cloud_beside_an_old_agent(
    fleet, processes, old
):
    fleet.run("publisher", "create", "anna")
    write_data(fleet.directory / "sample")
    (options := fleet.directory / "job.toml").write_text('pacing = "fixed"\nkeep_journal = true')
    create(fleet, JOB, ADAM, str(options))
    processes.enrolled(fleet, TODAY, "gateway", "edge-1")
    processes.enrolled(fleet, old, "vehicle", "old")
    fleet.enrol("direct")
    for car in BEHIND:
        cell = ("--cell", "edge-1", "--cell-patience-seconds", str(WAIT_SECONDS))
        processes.enrolled(fleet, TODAY, "vehicle", car, *cell)

    # The cloud publishes nothing without three summaries, and two must pass the gateway.
    for car in BEHIND:
        hear(fleet, "edge-1", topics.state(car, JOB, "edge-1"), lambda state: state.moments)
    history, version = fleet.history(JOB), fleet.version(JOB)
    wait_until(lambda: history.newest() > version and "old" in fleet_of(fleet, JOB), "all updates")
    for node in ("edge-1", *BEHIND):
        assert "frame_refused" not in processes.log(node)
        os.killpg(processes.started[node].pid, signal.SIGKILL)
    os.killpg(processes.started["old"].pid, signal.SIGSTOP)  # Nobody reports a new summary.
    fleet.kill_cloud(JOB)
    killed_at, connections = history.newest(), fleet.logs("cloud").count(CONNECTED)

    fleet.spawn("cloud", "cloud", "--log-json")
    wait_until(lambda: fleet.logs("cloud").count(CONNECTED) > connections, "the aggregator")
    asking = pack(make_state("direct", job=JOB, moments=0))
    heartbeat = Outgoing(topics.state("direct", JOB, "cloud"), asking)
    inbox = topics.inbox("direct")
    kept = hear(fleet, "direct", inbox, lambda each: isinstance(each, FleetMoments), heartbeat)
    os.killpg(processes.started["old"].pid, signal.SIGCONT)
    assert kept.version <= killed_at + 1, "the journal's last updates may make one more version"
    assert kept.run_id == history.row(1)["run_id"]
    assert kept.signature

    wait_until(lambda: history.newest() > killed_at + 2, "versions from the old agent's updates")
    assert "frame_refused" not in processes.log("old")
    task = load_task(str(fleet.directory / f"{JOB}.py"))
    found = replay(fleet.directory / "cloud" / "jobs" / JOB, layout_of(task, task.model(None)))
    assert found.is_clean
    assert found.first_version == 0 < killed_at < found.last_version
