"""Do access rights hold while a large fleet is connected? Two more vehicles try the same things:
one has the labels of a second job, and shows that the attempt would work; the other lacks them.
"""

from __future__ import annotations

import queue
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress

from hetertrain_bench.harness import Results
from hetertrain_bench.scale.session_cloud import Cloud
from hetertrain_bench.scale.session_fleet import TIER
from hetertrain_core.base.errors import ControlError
from hetertrain_core.link.service import first_state
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import carries, pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import Chunk
from hetertrain_core.transport import mqtt

JOB, LABELS = "confidential", {"customer": "other"}
WAIT_SECONDS, LINGER_SECONDS = 120.0, 3.0
Events = queue.SimpleQueue[mqtt.Event]


def try_rights(cloud: Cloud) -> Results:
    """Try to read another's job, and revoke a vehicle that is connected."""
    cloud.create_job(JOB, **LABELS)
    for name, labels in (("member", LABELS), ("outsider", {})):
        cloud.site.enrol(cloud.client, cloud.claim(1, **labels), name, cloud.site.request(name))
    cloud.start_job(JOB)
    with ExitStack() as ends:
        outsider, member = (_ask_for_job(cloud, name, ends) for name in ("outsider", "member"))
        has_member_read = _hears(member, _is_model, WAIT_SECONDS)
        has_outsider_read = _hears(outsider, lambda e: isinstance(e, mqtt.Received), LINGER_SECONDS)
        began, is_confirmed = time.monotonic(), False
        with suppress(ControlError):
            is_confirmed = not cloud.client.post("/nodes/outsider/revoke")["warning"]
        has_ended = _hears(outsider, lambda e: isinstance(e, mqtt.Disconnected), WAIT_SECONDS)
        seconds = time.monotonic() - began
        is_back = _hears(outsider, lambda e: isinstance(e, mqtt.Connected), LINGER_SECONDS)
    return {
        "foreign_job_unreadable": has_member_read and not has_outsider_read,
        "revocation_ends_session": is_confirmed and has_ended and not is_back,
        "revocation_seconds": round(seconds, 2),
    }


def _ask_for_job(cloud: Cloud, name: str, ends: ExitStack) -> Events:
    """Subscribe to all of the job, and send it a heartbeat, which is answered with its model."""
    events: Events = queue.SimpleQueue()
    heard = (f"{topics.ROOT}/{JOB}/#", topics.inbox(name))
    connection = mqtt.Connection(cloud.site.endpoint(name), heard, events.put)
    state = first_state(node=name, job=JOB, cell=topics.CLOUD_CELL, tier=TIER.name, role="vehicle")
    beat = Outgoing(topics.state(name, JOB, state.cell), pack(state), token=1)
    connection.start()
    ends.callback(connection.stop)
    deadline = time.monotonic() + (WAIT_SECONDS if name == "member" else 0.0)
    answers: list[mqtt.Event] = []
    # A member's rights come with the next reload.
    while not answers or (isinstance(answers[-1], mqtt.Denied) and time.monotonic() < deadline):
        connection.publish((beat,))
        while getattr(event := events.get(timeout=WAIT_SECONDS), "token", None) != 1:
            answers.append(event)
        answers.append(event)
        time.sleep(0.5)
    for event in answers:
        events.put(event)
    return events


def _is_model(event: mqtt.Event) -> bool:
    return isinstance(event, mqtt.Received) and carries(event.frame, Chunk)


def _hears(events: Events, is_it: Callable[[mqtt.Event], bool], seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    with suppress(queue.Empty):
        while True:
            event = events.get(timeout=max(0.0, deadline - time.monotonic()))
            if is_it(event):
                return True
    return False
