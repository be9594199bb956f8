"""Reaches a key holder over HTTPS.

No certificate authority is involved: the client fetches the certificate of the signing key, checks
it against the fingerprint, and then trusts only TLS certificates that this key has issued. The
token is sent only after that.
"""

import hmac
import ssl
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from urllib.parse import urlsplit

import httpx2
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec

from hetertrain_cloud.key_holder.exchange import (
    BODY_BYTES_MAX,
    MEDIA_TYPE,
    BatchRequest,
    Identity,
    Problem,
    proof_of,
)
from hetertrain_core.base.errors import KeyHolderError, PrivacyError, SettingsError
from hetertrain_core.base.text import printable
from hetertrain_core.base.url_paths import url_path
from hetertrain_core.identity.control import http_client
from hetertrain_core.identity.security import public_digest
from hetertrain_core.privacy.plan import BATCH_MAX, PrivacyPlan, Terms, read_plan
from hetertrain_core.privacy.reports import (
    Answer,
    BatchError,
    Envelope,
    RefusedEnvelope,
    batch_digest,
    read_answer,
)

TIMEOUT_SECONDS = 20.0
SECONDS_PER_VALUE, SECONDS_PER_REPORT = 2e-4, 5e-3
"""Added to the deadline of a batch: several times what noise and envelopes take."""
SECONDS_PER_MASKED_VALUE = 2e-8
_REFUSED = (400, 409, 413)
"""Statuses of a request that would be refused again."""


def check_url(url: str) -> str:
    """Return a key holder's address.

    Raises:
        ValueError: it is not ``https://HOST[:PORT]``.
    """
    parts = urlsplit(url)
    if parts.scheme != "https" or not parts.hostname or parts.port == 0 or "@" in parts.netloc:
        raise ValueError("a key holder's address must be https://HOST:PORT")
    return url.rstrip("/")


class KeyHolderClient:
    """A ``KeyHolderPort`` on another machine. It keeps no connection, so it needs no closing."""

    def __init__(
        self,
        url: str,
        *,
        token: str,
        fingerprint: str | None,
        timeout_seconds: float = TIMEOUT_SECONDS,
    ) -> None:
        """``fingerprint`` None: accept the service that proves that it knows the token.

        Raises:
            SettingsError: the address is not https.
        """
        try:
            self.url = check_url(url)
        except ValueError as error:
            raise SettingsError(str(error)) from error
        self._token, self._pinned, self._timeout_seconds = token, fingerprint, timeout_seconds
        self._trusted: tuple[str, ssl.SSLContext] | None = None

    def identify(self) -> str:
        """Return the verified fingerprint of the service.

        Raises:
            KeyHolderError: it cannot be reached, or is another one.
        """
        return self._trust()[0]

    def make_plan(self, terms: Terms) -> PrivacyPlan:
        """Return the plan for these terms; see ``KeyHolderPort``."""
        content = self._ask("POST", "/v1/plans", terms.encode())
        with self._verifying():
            plan = read_plan(content)
            if (plan.fingerprint, plan.terms) != (self.identify(), terms):
                raise PrivacyError("answer_mismatch", "the plan has another signer or other terms")
        return plan

    def open(
        self,
        plan: PrivacyPlan,
        envelopes: Sequence[Envelope],
        *,
        seen: int = 0,
        left_out: Sequence[RefusedEnvelope] = (),
    ) -> Answer:
        """Open a batch; see ``KeyHolderPort``."""
        if len(envelopes) + len(left_out) > BATCH_MAX:
            raise PrivacyError("batch_large", f"a batch has {BATCH_MAX} reports at most")
        request = BatchRequest(envelopes=tuple(envelopes), seen=seen, left_out=tuple(left_out))
        size = plan.terms.size
        per_report = SECONDS_PER_REPORT + size * SECONDS_PER_MASKED_VALUE
        seconds = size * SECONDS_PER_VALUE + len(envelopes) * per_report
        content = self._ask(
            "POST", url_path("v1", "plans", plan.digest, "batches"), request.encode(), seconds
        )
        with self._verifying():
            answer = read_answer(plan, content)
            if answer.batch != batch_digest(envelopes):
                raise PrivacyError("answer_mismatch", "the answer belongs to another batch")
        return answer

    def end(self, plan: PrivacyPlan) -> None:
        """Have the plan's key deleted; see ``KeyHolderPort``."""
        self._ask("DELETE", url_path("v1", "plans", plan.digest), b"")

    def _trust(self) -> tuple[str, ssl.SSLContext]:
        if trusted := self._trusted:
            return trusted
        unverified = _context()
        unverified.verify_mode = ssl.CERT_NONE
        status, content = self._send(
            httpx2.Request("GET", f"{self.url}/v1/identity"), unverified, self._timeout_seconds
        )
        with self._verifying():
            if status != 200:
                raise ValueError(f"status {status}")
            identity = Identity.decode(content)
            key = x509.load_der_x509_certificate(identity.certificate).public_key()
            if not isinstance(key, ec.EllipticCurvePublicKey):
                raise ValueError("its key is not ECDSA")  # noqa: TRY004  # a value from outside
            context = _context()
            context.load_verify_locations(cadata=identity.certificate)
        found = public_digest(key)
        if self._pinned is None:
            if not hmac.compare_digest(identity.proof, proof_of(identity.certificate, self._token)):
                raise KeyHolderError("token_refused", f"{self.url} does not know this token")
        elif found != self._pinned.lower():
            text = f"{self.url} has the fingerprint {found}, not {self._pinned}"
            raise KeyHolderError("fingerprint_mismatch", text)
        self._trusted = found, context
        return found, context

    def _ask(self, method: str, path: str, body: bytes, more_seconds: float = 0.0) -> bytes:
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": MEDIA_TYPE}
        request = httpx2.Request(method, self.url + path, content=body, headers=headers)
        status, content = self._send(
            request, self._trust()[1], self._timeout_seconds + more_seconds
        )
        if status == 200:
            return content
        with self._verifying():
            problem = Problem.decode(content)
        if status not in _REFUSED:
            raise KeyHolderError(problem.problem, f"{self.url}: {printable(problem.detail)}")
        if problem.refusals:
            raise BatchError(problem.refusals)
        raise PrivacyError(problem.problem, printable(problem.detail))

    def _send(
        self, request: httpx2.Request, context: ssl.SSLContext, seconds: float
    ) -> tuple[int, bytes]:
        deadline, content = time.monotonic() + seconds, bytearray()
        timeout = httpx2.Timeout(self._timeout_seconds, read=seconds)
        request.extensions["timeout"] = timeout.as_dict()
        try:
            with http_client(self.url, context) as http:
                response = http.send(request, stream=True)
                for chunk in response.iter_raw():
                    content += chunk
                    if len(content) > BODY_BYTES_MAX or time.monotonic() > deadline:
                        raise httpx2.ReadError("the response is too long or too slow")
        except (httpx2.HTTPError, SettingsError) as error:
            self._trusted = None  # The next call says so if another service has taken its place.
            text = f"{self.url}: {type(error).__name__}: {error}"
            raise KeyHolderError("key_holder_unreachable", text) from error
        return response.status_code, bytes(content)

    @contextmanager
    def _verifying(self) -> Iterator[None]:
        try:
            yield
        except (PrivacyError, ValueError, UnsupportedAlgorithm, ssl.SSLError) as error:
            text = f"{self.url} does not answer as a key holder does: {error}"
            raise KeyHolderError("answer_invalid", text) from error


def _context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # The pinned key issues certificates only to its own service.
    return context
