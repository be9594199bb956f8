"""A network loop for a test's own paho client.

paho's loops call ``select``, which fails on a descriptor above 1023. A worker can have that many,
because the databases of simulated fleets stay open until the next garbage collection.
"""

import select

from tests.support.waiting import POLL_SECONDS


def turn_loop(client):
    """Wait briefly for the client's socket, and then read and write what is ready."""
    poller = select.poll()
    poller.register(client.socket(), select.POLLIN | select.POLLOUT * client.want_write())
    poller.poll(1000 * POLL_SECONDS)
    assert client.loop_read() == client.loop_write() == client.loop_misc() == 0
