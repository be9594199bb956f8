"""A route of the API, and a request for it. Both carry the type of the response."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from hetertrain_cloud.client.parsing import parse
from hetertrain_core.base.url_paths import url_path


@dataclass(frozen=True)
class Route[T]:
    """An operation of the API. Call it to build a request."""

    method: str
    template: str
    """The path below ``/api/v1``, such as ``/jobs/{name}``."""
    model: Callable[[], type[T]]
    """Returns the response's type. It is a function so that models are imported on first use."""
    work_seconds: float = 0.0
    """How much longer than usual the response may take."""

    @property
    def parameters(self) -> list[str]:
        """The names in the template's braces, in order."""
        return [each[1:-1] for each in self.template.split("/") if each.startswith("{")]

    def __call__(self, *names: str | int, body: object = None, **query: object) -> Request[T]:
        """Build a request.

        Args:
            names: one value for each of the path's parameters. They are quoted here.
            body: a JSON value, or None for a request without a body.
            query: the query's parameters. Those that are None are not sent.
        """
        given = {f"{{{key}}}": name for key, name in zip(self.parameters, names, strict=True)}
        path = url_path(*(given.get(each, each) for each in self.template.split("/")[1:]))
        return Request(self, path, query, body)


@dataclass(frozen=True)
class Request[T]:
    """A request that is ready to send."""

    route: Route[T]
    path: str
    query: Mapping[str, object]
    body: object

    def with_query(self, **query: object) -> Request[T]:
        """Return a copy with further query parameters, such as the next page's cursor."""
        return replace(self, query={**self.query, **query})

    def parse(self, response: object) -> T:
        """Return the model of the response's decoded JSON."""
        return parse(self.route.model(), response)
