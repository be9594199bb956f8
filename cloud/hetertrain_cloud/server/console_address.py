"""The address at which an operator opens the console."""

from __future__ import annotations

from ipaddress import ip_address

from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.transport.brokers.mosquitto import local_host


def console_url(settings: CloudSettings, port: int) -> str:
    """Return the console's address, if possible with a host that its certificate names.

    A wildcard such as 0.0.0.0 is no address for a browser. A cloud that listens on one is meant to
    be reached from other machines, so a public name is preferred to ``localhost``.
    """
    own = local_host(settings.listen_host) or "localhost"
    names = [name for name in settings.host_names if "*" not in name]
    local = [name for name in names if _is_loopback(name) and name in ("localhost", own)]
    public = [name for name in names if not _is_loopback(name)]
    if _is_loopback(settings.listen_host):
        fitting = local
    else:
        fitting = public + local if _is_loopback(own) else public
    host = next(iter(fitting), own)
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
