"""The diagnosis of a vehicle in a private job."""

from dataclasses import replace

from hetertrain_core.protocol.messages import STANDBY
from hetertrain_core.protocol.private import restate
from tests.support.builders import make_state


def private(doing=STANDBY, waiting_for="an invitation to report", name="car-1", **more):
    state = restate(make_state(name, doing=doing, waiting_for=waiting_for), is_private=True)
    return replace(state, **more)
