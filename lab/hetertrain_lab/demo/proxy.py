"""A TCP proxy between a client and its broker, with a given rate and delay: the demo's links."""

import math
import queue
import socket
import struct
import threading
import time
from collections.abc import Callable
from contextlib import suppress

PIECE_SECONDS = 0.01
"""A piece takes about this long on its link."""
PIECE_BYTES_MIN, PIECE_BYTES_MAX = 1 << 10, 1 << 16
BUFFER_BYTES = 16 * 1024
"""Small, so that what is written is soon as slow as the link."""
CATCH_UP_SECONDS, CATCH_UP_SECONDS_BUSY = 0.01, 0.25
"""A thread that wakes up to this much too late makes up for it; else each piece would lose rate.
The second holds after a full piece: more was waiting then, so the link has not been idle."""
DELAYED_PIECES_MAX = 8192
"""Pieces under way in one direction: over a minute of a full link. Beyond it the sender waits."""
_SEGMENTS = struct.Struct("136x2I")
"""``tcpi_segs_out`` and ``tcpi_segs_in`` of Linux's ``struct tcp_info``."""


class ShapingProxy:
    """Passes bytes on at a rate and with a delay; both attributes can be changed at any time."""

    def __init__(
        self,
        host: str,
        port: int,
        bits_per_second: float = math.inf,
        *,
        round_trip_seconds: float = 0.0,
    ) -> None:
        """Listen on a free loopback port, ``self.port``.

        Args:
            host: the server's address.
            port: the server's port.
            bits_per_second: the rate of each direction of a connection.
            round_trip_seconds: each direction delays its bytes by half of this. Later bytes follow
                meanwhile, so the rate stays the same. TCP's own handshake is not delayed.
        """
        self.bits_per_second = bits_per_second
        self.round_trip_seconds = round_trip_seconds
        self._upstream = (host, port)
        self._listener = socket.create_server(("127.0.0.1", 0))
        _limit_buffer(self._listener)
        self._sockets: list[socket.socket] = []
        self.bytes_up = self.bytes_down = 0
        """What was passed on to the broker, and to the client."""
        self.port: int = self._listener.getsockname()[1]

    def __enter__(self) -> ShapingProxy:
        threading.Thread(target=self._accept, name="proxy", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._listener.close()
        self.cut()

    @property
    def num_segments(self) -> int:
        """The TCP segments to and from the clients that are connected, as Linux counts them."""
        clients = (each for each in self._sockets[::2] if each.fileno() >= 0)
        infos = (each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256) for each in clients)
        return sum(sum(_SEGMENTS.unpack_from(info)) for info in infos)

    def cut(self) -> None:
        """Break all connections; what is on its way is lost."""
        while self._sockets:
            each = self._sockets.pop()
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            server = socket.socket(socket.AF_INET6 if ":" in self._upstream[0] else socket.AF_INET)
            try:
                _limit_buffer(server)
                server.connect(self._upstream)
            except OSError:
                server.close()
                client.close()  # There is no broker now: the client tries again.
                continue
            for each in (client, server):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._sockets.append(each)
            for is_up, ends in ((True, (client, server)), (False, (server, client))):
                threading.Thread(target=self._pass_on, args=(*ends, is_up), daemon=True).start()

    def _pass_on(self, source: socket.socket, target: socket.socket, is_up: bool) -> None:
        def deliver(piece: bytes) -> None:
            target.sendall(piece)
            if is_up:
                self.bytes_up += len(piece)
            else:
                self.bytes_down += len(piece)

        free_at, catch_up_seconds = time.monotonic(), CATCH_UP_SECONDS
        line: _DelayLine | None = None
        try:
            while piece := source.recv(wanted := self._piece_bytes()):
                if (now := time.monotonic()) > free_at + catch_up_seconds:
                    free_at = now
                is_full = len(piece) == wanted
                catch_up_seconds = CATCH_UP_SECONDS_BUSY if is_full else CATCH_UP_SECONDS
                free_at += 8 * len(piece) / self.bits_per_second
                time.sleep(max(0.0, free_at - time.monotonic()))
                if line is None and self.round_trip_seconds > 0:
                    line = _DelayLine(deliver)  # It stays in use, so that no piece overtakes.
                if line is None:
                    deliver(piece)
                else:
                    line.put(piece, free_at + self.round_trip_seconds / 2)
        except OSError:
            return  # One end has gone; so goes the other.
        finally:
            if line is not None:
                line.drain()
                with suppress(OSError):
                    target.shutdown(socket.SHUT_RDWR)
            source.close()
            target.close()

    def _piece_bytes(self) -> int:
        piece = self.bits_per_second / 8 * PIECE_SECONDS
        return int(min(max(piece, PIECE_BYTES_MIN), PIECE_BYTES_MAX))


def _limit_buffer(end: socket.socket) -> None:
    """Call it before the handshake. A buffer that shrinks later drops what its window had invited,
    and the sender stalls for up to seconds before it tries again.
    """
    end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)


class _DelayLine:
    """Delivers pieces in order, each at its time, from a thread of its own."""

    def __init__(self, deliver: Callable[[bytes], None]) -> None:
        self._deliver = deliver
        self._pieces: queue.Queue[tuple[bytes, float] | None] = queue.Queue(DELAYED_PIECES_MAX)
        self._thread = threading.Thread(target=self._run, name="proxy-delay", daemon=True)
        self._thread.start()

    def put(self, piece: bytes, due_at: float) -> None:
        """Deliver ``piece`` at ``due_at``, in seconds of the monotonic clock."""
        self._pieces.put((piece, due_at))

    def drain(self) -> None:
        """Wait until all pieces have arrived or their receiver has gone, and end the thread."""
        self._pieces.put(None)
        self._thread.join()

    def _run(self) -> None:
        is_open = True
        while item := self._pieces.get():
            piece, due_at = item
            if is_open:
                time.sleep(max(0.0, due_at - time.monotonic()))
                try:
                    self._deliver(piece)
                except OSError:
                    # The other direction ends the connection, after the receiver's last bytes.
                    is_open = False
