"""The HTTP proxy that the environment names, and a tunnel through it (RFC 9110, section 9.3.6).

A proxy's URL may hold a password, so no message quotes it, or any text that the proxy sends.
"""

import base64
import http.client
import ipaddress
import re
import socket
import urllib.request
from contextlib import closing, suppress
from fnmatch import fnmatchcase
from importlib.util import find_spec
from urllib.parse import SplitResult, unquote_to_bytes, urlsplit

from hetertrain_core.base.errors import LinkError

URL_ADVICE = "write http://HOST:PORT or http://USER:PASSWORD@HOST:PORT, with percent-encoding"
_LOGIN_ADVICE = f"check the credentials in HTTPS_PROXY (Basic authentication only): {URL_ADVICE}"
_ADVICE = {
    401: _LOGIN_ADVICE,  # Tinyproxy's answer to a wrong password.
    403: "ask its administrator to allow CONNECT to that address, or serve MQTT on port 443",
    407: _LOGIN_ADVICE,
}
_WITH_PORT = re.compile(r"(\[.*\]|[^:]*):(\d+)")


def is_loopback(host: str) -> bool:
    """Tell whether a host means this machine, without asking a name server."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host.lower().rstrip(".").rpartition(".")[2] == "localhost"
    address = getattr(address, "ipv4_mapped", None) or address
    return address.is_loopback or address.is_unspecified


def proxy_for(host: str, port: int) -> str | None:
    """Return the URL of the proxy for HTTPS or MQTT to an address, if there is one.

    Without any proxy variable, the system's settings apply on macOS and Windows. Desktops export
    a SOCKS proxy as ``ALL_PROXY`` for every program, so that counts only if httpx2 can use it.
    """
    if is_exempt(host, port):
        return None
    proxies = urllib.request.getproxies()
    socks = re.match(r"(socks\w*)://", proxies.get("all", "").lower())
    if socks and not (socks[1] in ("socks5", "socks5h") and find_spec("socksio")):
        del proxies["all"]
    if not (url := proxies.get("https") or proxies.get("all")):
        return None
    return url if "://" in url else f"http://{url}"


def is_exempt(host: str, port: int) -> bool:
    """Tell whether an address is on this machine or in ``NO_PROXY``. No name is resolved."""
    listed = urllib.request.getproxies_environment().get("no", "")
    entries, host = listed.lower().replace(",", " ").split(), host.lower().rstrip(".")
    return is_loopback(host) or any(_covers(entry, host, port) for entry in entries)


def _covers(entry: str, host: str, port: int) -> bool:
    """Match one entry of ``NO_PROXY``. A malformed entry matches nothing."""
    entry = re.sub(r"^(https|all)://", "", entry).rstrip("/")
    if with_port := _WITH_PORT.fullmatch(entry):
        if with_port[2] != str(port):
            return False
        entry = with_port[1]
    entry = re.sub(r"[\[\]]", "", entry).strip(".")
    with suppress(ValueError):
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry, strict=False)
    return fnmatchcase(host, entry) or host.endswith(f".{entry}")


def open_tunnel(url: str, host: str, port: int, seconds: float) -> socket.socket:
    """Return a connection to an address through the proxy at ``url``, which resolves the name.

    Raises:
        LinkError: the URL is malformed, or the proxy refuses or cannot be reached.
    """
    proxy, headers = _parse(url), {}
    if proxy.username is not None:
        secret = unquote_to_bytes(f"{proxy.username}:{proxy.password or ''}")
        headers["Proxy-Authorization"] = f"Basic {base64.b64encode(secret).decode()}"
    target = f"[{host}]:{port}" if ":" in host else f"{host.encode('idna').decode()}:{port}"
    client = http.client.HTTPConnection(proxy.hostname or "", proxy.port or 80, timeout=seconds)
    name = f"the proxy {client.host}:{client.port}"
    try:
        with closing(client):
            client.request("CONNECT", target, headers=headers | {"Host": target})
            # In TLS and MQTT the client speaks first, so this buffers nothing beyond the head.
            with http.client.HTTPResponse(client.sock, method="CONNECT") as response:
                response.begin()
            if 200 <= response.status < 300:
                tunnel: socket.socket = client.sock.dup()
                return tunnel
    except OSError as error:
        raise LinkError("tcp", f"{name}: {error}", "check HTTPS_PROXY and the network") from None
    except http.client.HTTPException:
        raise LinkError("tcp", f"{name} does not answer in HTTP", "check HTTPS_PROXY") from None
    status = f"{response.status} {http.client.responses.get(response.status, '')}".strip()
    advice = _ADVICE.get(response.status, "check that the broker runs, and the proxy can reach it")
    raise LinkError("tcp", f"{name} answers {status} for {target}", advice)


def _parse(url: str) -> SplitResult:
    try:
        parts = urlsplit(url)
        # After an unencoded / ? or # in a password, its first part would pass for the port.
        is_whole = "@" not in parts.path + parts.query + parts.fragment
        has_address = re.fullmatch(r"[\w.:%-]+", parts.hostname or "") and parts.port != 0
        if parts.scheme == "http" and is_whole and has_address:
            return parts
    except ValueError:
        pass
    raise LinkError("tcp", "HTTPS_PROXY or ALL_PROXY is not an http:// URL", URL_ADVICE)
