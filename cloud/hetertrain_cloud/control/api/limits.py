"""How often somebody without a credential may call: limits by address, and by guessed password."""

import ipaddress
from collections.abc import Callable
from typing import cast

from fastapi import Request

from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.limiter import Limiter

IPV6_PREFIX_BITS = 64
"""A provider's customer has at least this network, and can use any of its addresses."""


def limiter_of(request: Request) -> Limiter:
    """Return the limiter of the application."""
    return cast(Limiter, request.app.state.limiter)


def caller_network(request: Request) -> str:
    """Return what is counted as one caller: an IPv4 address, or the network of an IPv6 address."""
    host = request.client.host if request.client else "unknown"
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host
    if isinstance(address, ipaddress.IPv4Address):
        return str(address)
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(ipaddress.ip_network((int(address), IPV6_PREFIX_BITS), strict=False))


def limited(kind: str, per_minute: int) -> Callable[[Request], None]:
    """Return a dependency that limits how often an address may call."""

    def check(request: Request) -> None:
        wait_seconds = limiter_of(request).take(kind, caller_network(request), per_minute, 60.0)
        if wait_seconds:
            text = f"at most {per_minute} requests a minute: try again in {wait_seconds} s"
            raise ProblemError(429, "too_often", text, wait_seconds)

    return check
