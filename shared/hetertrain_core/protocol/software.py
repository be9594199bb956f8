"""A node's software version, as its heartbeat reports it, and which versions are too old."""

import re

OLDEST_SUPPORTED = "0.10.0"
OUTDATED = frozenset(("0.1.0", "0.2.0", "0.3.0", *(f"0.{minor}.0.dev0" for minor in range(4, 10))))
"""The versions under which the releases before ``OLDEST_SUPPORTED`` are known. They are listed and
not compared, because an agent in another language reports a version of its own, or none."""
UNKNOWN, OTHER = "unknown", "other"
"""In place of a version: none was reported; the reported text is no version."""
_VERSION = re.compile(r"[0-9A-Za-z][0-9A-Za-z.+!_/-]{0,63}")


def software_of(agent: str) -> str:
    """Return the version to show for a heartbeat's ``agent``; empty: it reports none."""
    return agent if not agent or _VERSION.fullmatch(agent) else OTHER
