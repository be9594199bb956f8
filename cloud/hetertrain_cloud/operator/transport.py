"""Sends the typed client's requests to a control plane over HTTPS."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from hetertrain_core.base.lean_imports import unbuilt_models

if TYPE_CHECKING:
    from hetertrain_cloud.client.request import Request
    from hetertrain_core.identity.control import ControlClient


@dataclass(frozen=True, slots=True)
class Client:
    """A connection to one control plane, which the end of a ``with`` block closes."""

    http: ControlClient
    """The untyped connection, for uploads and downloads."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.http.__exit__(None, None, None)

    def send[T](self, request: Request[T], *, etag: str | None = None) -> T:
        """Send a request, and return its response. ``etag`` names the revision that it changes.

        Raises:
            ControlError: the request was refused, or the control plane cannot be reached.
        """
        response = self.http.ask(
            request.route.method,
            request.path,
            query=request.query,
            body=request.body,
            headers=None if etag is None else {"If-Match": etag},
            work_seconds=request.route.work_seconds,
        )
        with unbuilt_models():  # A response is not validated.
            return request.parse(response.json() if response.content else None)

    def change[T](self, request: Request[T]) -> T:
        """Send a PUT or PATCH for the resource's current revision; see ``send``."""
        return self.send(request, etag=self.http.ask("GET", request.path).headers["ETag"])
