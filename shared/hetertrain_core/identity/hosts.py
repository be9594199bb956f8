"""Compares host names and addresses as a TLS client does."""

import ipaddress
from collections.abc import Iterable


def matching_hosts(hosts: Iterable[str], others: Iterable[str]) -> list[str]:
    """Return the ``hosts`` that are among ``others``, in any spelling or by either's wildcard."""
    exact = set(map(_normal, others))
    wide = exact | set(map(_wildcard, exact))
    return [host for host in hosts if _normal(host) in wide or _wildcard(_normal(host)) in exact]


def _normal(host: str) -> str:
    try:
        address = ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return host.lower().removesuffix(".")
    return str(getattr(address, "ipv4_mapped", None) or address)


def _wildcard(host: str) -> str:
    return f"*.{host.partition('.')[2]}"
