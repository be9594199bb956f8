"""Repeats the request for a reload until Mosquitto has opened its files again.

Mosquitto clears its reload flag at the end of a reload, so it loses a SIGHUP that arrives during
one. The kernel's inotify shows when the broker opens its files. That needs no credential, port or
log, and works from another container with the same volume. The broker serves nobody during a
reload, so whatever it answers afterwards follows the new files.
"""

import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING

from hetertrain_core.base.errors import TransportError
from hetertrain_core.base.logging import get_logger

if TYPE_CHECKING:
    from inotify_simple import INotify

CERTIFICATE_FILE, KEY_FILE = "broker.crt", "broker.key"
ACL_FILE, STATIC_ACL_FILE = "acl", "edge-acl"
REPEAT_SECONDS = 2.0
"""Longer than broker_cfg/mosquitto-reloading takes to pass a request on."""
CONFIRM_SECONDS, POLL_SECONDS = 60.0, 0.02
ANSWERS_WITHOUT_ACL = 3
"""A broker that has opened its key after so many requests, but never the ACL, does not use one.
Fewer answers could all be the end of an earlier reload, which opens the key for each listener."""
_ACLS = (ACL_FILE, STATIC_ACL_FILE)


class Reload:
    """One reload of a broker's folder. Create it after the files are written, and do not read the
    key or the ACL until it is confirmed: the kernel does not say who has opened a file.
    """

    def __init__(self, folder: Path, request: Callable[[], object]) -> None:
        """Begin to watch ``folder``. ``request`` asks the broker once, as with SIGHUP."""
        self._request, self._request_at = request, -inf
        self._proofs = {name for name in _ACLS if (folder / name).exists()} or {KEY_FILE}
        """The broker opens one of these besides its certificate, which others read too."""
        self._events = _watch(folder)
        self._opened: set[str] = set()
        self._answered: set[float] = set()
        """The times of the requests after which the key was opened."""

    def poll(self) -> bool:
        """Return whether the broker has opened its files, and otherwise ask it if that is due."""
        opened = {event.name for event in self._events.read(timeout=0)} if self._events else set()
        self._opened |= opened
        if (KEY_FILE in opened or self._events is None) and self._request_at > -inf:
            self._answered.add(self._request_at)
        # The revocation list is loaded together with the certificate.
        has_read = CERTIFICATE_FILE in self._opened and self._opened & self._proofs
        if has_read or len(self._answered) >= ANSWERS_WITHOUT_ACL:
            return True
        if time.monotonic() >= self._request_at + REPEAT_SECONDS:
            self._request()
            self._request_at = time.monotonic()
        return False

    def close(self) -> None:
        """Stop watching."""
        if self._events is not None:
            self._events.close()


def reload_until_confirmed(folder: Path, request: Callable[[], object]) -> None:
    """Call ``request`` until the broker has opened the files in ``folder``.

    Raises:
        TransportError: it has not done so within ``CONFIRM_SECONDS``.
    """
    deadline = time.monotonic() + CONFIRM_SECONDS
    with closing(Reload(folder, request)) as reload:
        while not reload.poll():
            if time.monotonic() >= deadline:
                raise TransportError(
                    f"the broker has not read its files in {folder} for {CONFIRM_SECONDS:g} s: "
                    "check that it runs, and that its configuration names them"
                )
            time.sleep(POLL_SECONDS)


def _watch(folder: Path) -> INotify | None:
    """Return the stream of a folder's inotify events. Without one, requests are only repeated."""
    from inotify_simple import INotify, flags  # It is installed on Linux only.

    try:
        with ExitStack() as opened:
            events = opened.enter_context(INotify())
            events.add_watch(folder, flags.OPEN)
            opened.pop_all()
    except OSError as error:
        advice = "raise the limits in /proc/sys/fs/inotify"
        get_logger().warning("reload_not_confirmed", error=error.strerror, advice=advice)
        return None
    return events
