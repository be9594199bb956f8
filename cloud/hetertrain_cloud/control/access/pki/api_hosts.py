"""Warns of a broker's certificate that names one of the API's hosts."""

from collections.abc import Iterable
from pathlib import Path

from hetertrain_cloud.control.access.pki.authority import certificate_in
from hetertrain_core.identity.hosts import matching_hosts
from hetertrain_core.identity.issued import holder_names


def api_hosts(configured: Iterable[str], certificates: Iterable[Path]) -> set[str]:
    """Return the API's hosts: the ``configured`` ones, and those in its existing certificates."""
    found = filter(None, map(certificate_in, certificates))
    return set(configured).union(*map(holder_names, found))


def shared_host_warning(broker: Iterable[str], api: Iterable[str]) -> str:
    """Return the warning for a broker with these hosts, which is empty if the API has none."""
    if not (shared := matching_hosts(broker, api)):
        return ""
    return (
        f"the broker's certificate is also valid for the API, at {', '.join(shared)}. Whoever has "
        "its key can impersonate the API to browsers. Give the broker a host name of its own"
    )
