"""Frames that wait for their connection: in bounded memory, and any thread may add to them."""

import threading
from collections import deque
from collections.abc import Iterable, Sequence

from hetertrain_core.protocol.link_events import Outgoing

QUEUE_BYTES_MAX = 32 << 20
"""Beyond it the oldest frames are dropped: whoever misses one asks for it again."""


class FrameQueue:
    """What is to be published, in its order."""

    def __init__(self) -> None:
        """Begin empty."""
        self._frames: deque[Outgoing] = deque()
        self._num_bytes = 0
        self._lock = threading.Lock()

    def __len__(self) -> int:
        """Count the frames that wait."""
        return len(self._frames)

    def add(self, frames: Iterable[Outgoing]) -> None:
        """Put frames at the end."""
        with self._lock:
            for frame in frames:
                self._frames.append(frame)
                self._num_bytes += len(frame.frame)
            while self._num_bytes > QUEUE_BYTES_MAX:
                self._num_bytes -= len(self._frames.popleft().frame)

    def first(self) -> Outgoing | None:
        """Return the first frame, and leave it there; None: there is none."""
        with self._lock:
            return self._frames[0] if self._frames else None

    def take(self) -> Outgoing | None:
        """Take the first frame; None: there is none."""
        with self._lock:
            if not self._frames:
                return None
            frame = self._frames.popleft()
            self._num_bytes -= len(frame.frame)
            return frame

    def put_back(self, frames: Sequence[Outgoing]) -> None:
        """Put frames before all others, in their order."""
        with self._lock:
            self._frames.extendleft(reversed(frames))
            self._num_bytes += sum(len(frame.frame) for frame in frames)
