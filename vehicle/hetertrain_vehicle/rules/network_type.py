"""Which type of link the vehicle uses, as the system tells."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path

METERED_SECONDS = 10.0
"""How long NetworkManager's answer stands while the type of the link stays the same."""
ASK_SECONDS = 2.0
_MANAGER = "org.freedesktop.NetworkManager"
_METERED = (b"u 1", b"u 3")
"""NetworkManager's "yes" and "guessed yes"."""


def is_metered() -> bool | None:
    """Ask NetworkManager whether the primary connection is metered; None: no answer."""
    where = (_MANAGER, "/org/freedesktop/NetworkManager", _MANAGER, "Metered")
    command = ("busctl", "--system", "get-property", *where)
    try:
        done = subprocess.run(command, capture_output=True, timeout=ASK_SECONDS, check=True)  # noqa: S603  # fixed words
    except OSError, subprocess.SubprocessError:
        return None
    return done.stdout.strip() in _METERED


class LinkType:
    """As ``network_type``, but a metered link, such as a phone's hotspot, is ``cellular``."""

    def __init__(
        self,
        root: Path = Path("/"),
        clock: Callable[[], float] = time.monotonic,
        ask: Callable[[], bool | None] = is_metered,
    ) -> None:
        self._root, self._clock, self._ask = root, clock, ask
        self._kind, self._ask_at, self._is_metered = "", 0.0, False

    def __call__(self) -> str:
        """Return the type of the link now."""
        kind, now = network_type(self._root), self._clock()
        is_due = kind != self._kind or now >= self._ask_at
        self._kind = kind
        if kind in ("none", "cellular") or not (self._root / "run/NetworkManager").is_dir():
            return kind
        if is_due:
            answer, self._ask_at = self._ask(), now + METERED_SECONDS
            self._is_metered = self._is_metered if answer is None else answer
        return "cellular" if self._is_metered else kind


def network_type(root: Path = Path("/")) -> str:
    """Return the type of the link of the best default route, of IPv4 and IPv6: ``ethernet``,
    ``wifi``, ``cellular``, ``none`` (there is no such route) or ``other``.
    """
    routes = _default_routes(root)
    if routes is None:
        return "other"
    if not routes:
        return "none"
    interface = min(routes)[1]
    about = root / "sys/class/net" / interface
    if (about / "wireless").exists():
        return "wifi"
    # Modems are named wwan0, or by udev wwp… and wwx…; the kernel knows one that was renamed too.
    if interface.startswith(("ww", "rmnet", "ppp", "ccmni")) or _is_modem(about):
        return "cellular"
    return "ethernet" if interface.startswith(("eth", "en")) else "other"


def _default_routes(root: Path) -> list[tuple[int, str]] | None:
    """Return metric and interface of each default route; None: the system does not say."""
    v4, v6 = (_rows(root / "proc/net" / name) for name in ("route", "ipv6_route"))
    if v4 is None and v6 is None:
        return None
    found = [(int(r[6]), r[0]) for r in v4 or () if len(r) > 7 and r[1] == r[7] == "00000000"]
    # An IPv6 route without a prefix; one by way of lo says that there is none.
    ways = [r for r in v6 or () if len(r) > 9 and r[0] == "0" * 32 and r[1] == "00"]
    return found + [(int(r[5], 16), r[9]) for r in ways if r[9] != "lo"]


def _rows(path: Path) -> list[list[str]] | None:
    try:
        return [line.split() for line in path.read_text(encoding="ascii").splitlines()]
    except OSError:
        return None


def _is_modem(interface: Path) -> bool:
    try:
        return "DEVTYPE=wwan" in (interface / "uevent").read_text(encoding="utf-8").splitlines()
    except OSError:
        return False
