"""Signs beside the caller's thread, for a key that may be slow, fail or hang."""

import hashlib
import threading
import time
from contextlib import suppress

from hetertrain_core.base.logging import Logger
from hetertrain_core.base.retry import retry_seconds
from hetertrain_core.identity.signing import Sign, SignaturePendingError

KEPT_MAX = 32
KEPT_SECONDS = 600.0
"""A signature is reused for a repeated message, but not for long: its certificate may expire."""
RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 0.5, 30.0
LATE_SECONDS = 10.0


class BackgroundSigner:
    """Makes one signature at a time. One thread calls ``sign``, and polls until it succeeds."""

    def __init__(self, sign: Sign, log: Logger) -> None:
        """``sign`` blocks, and returns or raises by a deadline of its own."""
        self._sign, self._log = sign, log
        self._lock = threading.Lock()
        self._made: dict[bytes, tuple[float, tuple[bytes, bytes]]] = {}
        """When each signature was made, and the result, by the SHA-256 of its data."""
        self._is_busy = False
        self._begins_at = 0.0
        """When the present attempt began, or when the next one may."""
        self._num_failed, self._failure = 0, ""

    def sign(self, data: bytes) -> tuple[bytes, bytes]:
        """Return the signature of ``data`` and our certificate, if they are ready. Never blocks.

        Raises:
            SignaturePendingError: they are not; call again with the same data.
        """
        digest, now = hashlib.sha256(data).digest(), time.monotonic()
        with self._lock:
            if digest in self._made and now < self._made[digest][0] + KEPT_SECONDS:
                return self._made[digest][1]
            if not self._is_busy and now >= self._begins_at:
                with suppress(RuntimeError):  # No thread is to be had now; the caller asks again.
                    threading.Thread(target=self._make, args=(data, digest), daemon=True).start()
                    self._is_busy, self._begins_at = True, now
            is_late = now > self._begins_at + LATE_SECONDS
            raise SignaturePendingError(self._failure or ("its TPM is slow" if is_late else ""))

    def _make(self, data: bytes, digest: bytes) -> None:
        try:
            made = self._sign(data)
        except Exception as error:  # The top of a thread: the next attempt must be able to begin.
            self._fail(str(error) or type(error).__name__)
            return
        if self._num_failed:
            self._log.info("signing_recovered", failures=self._num_failed)
        with self._lock:
            self._made.pop(digest, None)
            self._made[digest] = time.monotonic(), made
            if len(self._made) > KEPT_MAX:
                del self._made[next(iter(self._made))]
            self._is_busy, self._num_failed, self._failure = False, 0, ""

    def _fail(self, failure: str) -> None:
        self._num_failed += 1
        if self._num_failed.bit_count() == 1:  # Ever less often: the log may be on flash.
            self._log.error("signature_failed", error=failure)
        seconds = retry_seconds(self._num_failed, RETRY_SECONDS_MIN, RETRY_SECONDS_MAX)
        with self._lock:
            self._is_busy, self._failure = False, failure
            self._begins_at = time.monotonic() + seconds
