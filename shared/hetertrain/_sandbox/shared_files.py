"""Lets ``DataLoader`` workers deliver batches in a sandbox that connects to no socket.

A worker puts each tensor into a memory file, and the trainer usually connects to the worker to get
that file's descriptor. Here it sends a datagram instead, with a socket for the answer.
"""

import multiprocessing
import os
import socket
import threading
from array import array
from contextlib import suppress
from functools import cache
from multiprocessing import resource_sharer
from typing import Any

from hetertrain_core.base.startup import fork_by_default

TOKEN_BYTES = 16
ANSWER_SECONDS = 600.0


class _Lender:
    """Holds one process's descriptors until they are fetched."""

    def __init__(self) -> None:
        self.held: dict[bytes, int] = {}
        """By random tokens, because any process can send to the socket."""
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind("")  # The kernel chooses an abstract address.
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        while True:
            token, replies, _, _ = socket.recv_fds(self.socket, TOKEN_BYTES, 1)
            for reply in replies:
                if (descriptor := self.held.pop(token, None)) is None:
                    os.close(reply)
                    continue
                with suppress(OSError), socket.socket(fileno=reply) as asker:
                    socket.send_fds(asker, [b"\0"], [descriptor])
                os.close(descriptor)


@cache
def _lender(_process: int) -> _Lender:
    """Return the lender of a process; a fork does not inherit its parent's thread."""
    return _Lender()


class SharedFile:
    """Stands in for ``multiprocessing.resource_sharer.DupFd``: a descriptor that can be pickled."""

    def __init__(self, descriptor: int) -> None:
        lender = _lender(os.getpid())
        self._address, self._token = lender.socket.getsockname(), os.urandom(TOKEN_BYTES)
        lender.held[self._token] = os.dup(descriptor)

    def detach(self) -> int:
        """Fetch the descriptor, which works once.

        Raises:
            OSError: the process that holds it has ended.
        """
        ours, theirs = socket.socketpair()
        with ours:
            with theirs, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as asker:
                rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", [theirs.fileno()])
                asker.sendmsg([self._token], [rights], 0, self._address)
            ours.settimeout(ANSWER_SECONDS)
            _, descriptors, _, _ = socket.recv_fds(ours, 1, 1)
        if not descriptors:
            raise ConnectionResetError("the process that shared this file has ended")
        return descriptors[0]


class _InSpawnedChildren:
    """Unpickling it calls ``share_without_connecting``, which a new interpreter needs again."""

    def __reduce__(self) -> tuple[Any, ...]:
        return share_without_connecting, ()


def share_without_connecting() -> _InSpawnedChildren:
    """From now on, this process and its children pass descriptors without connecting."""
    resource_sharer.DupFd = SharedFile  # type: ignore[misc, assignment]
    fork_by_default()  # A worker of a fork server would have to connect to it.
    inherited = _InSpawnedChildren()
    multiprocessing.current_process()._config[__name__] = inherited  # type: ignore[attr-defined]
    return inherited
