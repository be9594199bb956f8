"""Passes file descriptors over a pipe between two processes.

``multiprocessing`` has functions for this too, but they wait for a receipt without a deadline.
"""

import os
import socket
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from multiprocessing.connection import Connection


def send_descriptor(connection: Connection, descriptor: int) -> None:
    """Send a copy of a descriptor; raises ``OSError`` if the other process has ended."""
    with socket.socket(fileno=os.dup(connection.fileno())) as end:
        socket.send_fds(end, [b"\1"], [descriptor])


def receive_descriptor(connection: Connection) -> int:
    """Return the next descriptor; raises ``EOFError`` if the other process has ended."""
    with socket.socket(fileno=os.dup(connection.fileno())) as end:
        _, descriptors, _, _ = socket.recv_fds(end, 1, 1)
    if not descriptors:
        raise EOFError
    return descriptors[0]
