"""Sends the typed client's requests to a control plane over HTTPS."""

import sys
import time
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Self

from hetertrain_core.base.errors import ControlError
from hetertrain_core.base.text import printable

if TYPE_CHECKING:
    from hetertrain_cloud.client.request import Request
    from hetertrain_core.identity.control import ControlClient

OUTAGE_SECONDS, RETRY_SECONDS = 300.0, 2.0
"""A command that waits for the control plane outlasts an outage of this length, as of a restart."""
_AWAY = ("control_unreachable", "http_502", "http_503", "http_504")
"""The last three are a proxy's answers."""


@dataclass(frozen=True, slots=True)
class Client:
    """A connection to one control plane, which the end of a ``with`` block closes."""

    http: ControlClient
    """The untyped connection, for uploads and downloads."""
    outage_seconds: float = 0.0
    """For how long a request is repeated while the control plane is away."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.http.__exit__(None, None, None)

    def patient(self) -> Client:
        """Return this connection for a wait, whose requests must be harmless if repeated."""
        return replace(self, outage_seconds=OUTAGE_SECONDS)

    def send[T](self, request: Request[T], *, etag: str | None = None) -> T:
        """Send a request, and return its response. ``etag`` names the revision that it changes.

        Raises:
            ControlError: the request was refused, or the control plane cannot be reached.
        """
        give_up_at = None
        while True:
            try:
                return self._send(request, etag)
            except ControlError as error:
                is_unread = error.problem == "store_unavailable" and request.route.method == "GET"
                if not (self.outage_seconds and (is_outage(error) or is_unread)):
                    raise
                if give_up_at is None:
                    give_up_at = time.monotonic() + self.outage_seconds
                    wait = f"waiting up to {self.outage_seconds:g} s for the cloud"
                    sys.stderr.write(f"{printable(str(error))}; {wait}\n")
                if time.monotonic() >= give_up_at:
                    raise
            time.sleep(RETRY_SECONDS)

    def _send[T](self, request: Request[T], etag: str | None) -> T:
        response = self.http.ask(
            request.route.method,
            request.path,
            query=request.query,
            body=request.body,
            headers=None if etag is None else {"If-Match": etag},
            work_seconds=request.route.work_seconds,
        )
        return request.parse(response.json() if response.content else None)

    def change[T](self, request: Request[T]) -> T:
        """Send a PUT or PATCH for the resource's current revision; see ``send``."""
        return self.send(request, etag=self.http.ask("GET", request.path).headers["ETag"])


def is_outage(error: ControlError) -> bool:
    """Tell whether the control plane has not answered a request at all."""
    return error.problem in _AWAY


def was_interrupted(error: ControlError) -> bool:
    """Tell whether the control plane may have begun a request before it went away."""
    import httpx2  # The request has loaded it; ``--help`` must not.

    never_sent = httpx2.ConnectError, httpx2.ConnectTimeout, httpx2.ProxyError
    return is_outage(error) and not isinstance(error.__cause__, never_sent)
