"""The machine's local time, in the zone that it has at present: a car crosses borders.

The C library reads a zone's file once, or never again while ``TZ`` has the same text.
"""

import io
import os
import time
from datetime import datetime, tzinfo
from functools import lru_cache
from pathlib import Path

SYSTEM_ZONE = "/etc/localtime"


def local_now() -> datetime:
    """Return the date and time without a zone, as ``datetime.now`` does."""
    name = os.environ.get("TZ", SYSTEM_ZONE).removeprefix(":")
    if name.startswith("/"):
        try:
            return datetime.now(_zone(Path(name).read_bytes())).replace(tzinfo=None)
        except Exception:  # a missing or half-written file raises errors of many kinds
            return datetime.now()
    time.tzset()
    return datetime.now()


@lru_cache(maxsize=1)
def _zone(content: bytes) -> tzinfo:
    from zoneinfo import ZoneInfo

    return ZoneInfo.from_file(_Strict(content))


class _Strict(io.BytesIO):
    """Raises at its end, where ``zoneinfo`` would look for the end of a line for ever."""

    def read(self, size: int | None = -1, /) -> bytes:
        content = super().read(size)
        if size and not content:
            raise EOFError("the zone's file is truncated")
        return content
