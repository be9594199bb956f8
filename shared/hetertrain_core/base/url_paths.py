"""Paths of URLs that contain names: in calls of an API, and in the console's links.

Quoting alone does not keep a name in its segment. HTTP clients and proxies resolve ``.`` and ``..``
(RFC 3986, 5.2.4), servers decode ``%2F`` before they route, and an empty name leaves the path of
the collection. So ``url_path`` quotes, and a client calls ``check_path`` before it sends. Building
a path never fails, so that an odd name cannot break a page that only links to it.
"""

from urllib.parse import quote, unquote

from hetertrain_core.base.errors import ControlError


def url_path(*segments: str | int) -> str:
    """Return the path of these segments, each quoted: ``/jobs/m%232`` for "jobs" and "m#2"."""
    # Bytes of a command line that are not UTF-8 arrive as surrogates.
    return "".join("/" + quote(str(each), safe="", errors="surrogatepass") for each in segments)


def check_path(path: str) -> None:
    """Check that a server would read a quoted path as the segments that it was built from.

    Raises:
        ControlError: ``request_invalid``, as the API answers to any other invalid name.
    """
    for name in map(unquote, path.split("/")[1:]):
        if name in ("", ".", "..") or "/" in name:
            text = f"expected a name beginning with a letter or digit, with no slash, not {name!r}"
            raise ControlError("request_invalid", text)
