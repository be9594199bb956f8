"""``hetertrain key-holder``: a ``KeyHolder`` behind HTTPS. It stops when its ledger is damaged.

``GET /healthz`` returns ``ok``. ``GET /v1/identity`` returns the signing key's ``certificate``, and
a ``proof``: HMAC-SHA256, by the token, of ``hetertrain key holder 1``, a line feed and the
certificate. The client checks the certificate by fingerprint or proof.

The other routes need ``Authorization: Bearer TOKEN``. ``POST /v1/plans`` takes terms, and returns
the plan. ``POST /v1/plans/DIGEST/batches`` takes ``envelopes``, ``seen`` (the last answer's number)
and ``left_out`` (the refusals removed from it), and returns the answer. ``DELETE /v1/plans/DIGEST``
deletes the plan's key. A body has at most 5 MiB, and a failure is ``{problem, detail, refusals}``.

Its signing key issues its TLS certificate again at each start.
"""

import asyncio
import hmac
import secrets
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import uvicorn
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from fastapi import FastAPI, Request, Response

from hetertrain_cloud.http_server import BOUNDED
from hetertrain_cloud.key_holder.exchange import (
    BODY_BYTES_MAX,
    MEDIA_TYPE,
    BatchRequest,
    Identity,
    Problem,
    proof_of,
    read_token,
)
from hetertrain_cloud.key_holder.holder import KeyHolder, PlanLimits
from hetertrain_cloud.key_holder.noise import check_sampler
from hetertrain_cloud.key_holder.settings import KeyHolderSettings
from hetertrain_core.base.errors import LedgerError, PrivacyError, SettingsError, StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.identity.security import write_private
from hetertrain_core.privacy.plan import Terms
from hetertrain_core.privacy.reports import BatchError
from hetertrain_core.storage.database import own_directory
from hetertrain_core.storage.modes import close_folder

TOKEN_FILE, TLS_FILE = "cloud.token", "tls.pem"
BODY_SECONDS = 60.0
SHUTDOWN_SECONDS = 10
REQUESTS_MAX = 16
"""Authenticated requests under way. Each may hold a body and some vectors."""
ISSUER = "Heter-Train key holder"
_VALID = datetime(2020, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, tzinfo=UTC)


class Service:
    """The routes of a key holder."""

    def __init__(self, holder: KeyHolder, token: str, certificate: bytes) -> None:
        self._holder, self._log = holder, get_logger(part="key-holder")
        self._authorization = f"Bearer {token}".encode()
        self._identity = Identity(certificate=certificate, proof=proof_of(certificate, token))
        self._num_requests = 0
        self.damage: LedgerError | None = None
        self.stop: Callable[[], None] = lambda: None
        self.app = FastAPI(openapi_url=None)
        self.app.add_route("/healthz", lambda _: Response(b"ok\n"))
        self.app.add_route("/v1/identity", lambda _: _response(200, self._identity.encode()))
        self._route("POST", "/v1/plans", self._make_plan)
        self._route("POST", "/v1/plans/{plan}/batches", self._open)
        self._route("DELETE", "/v1/plans/{plan}", self._end)

    def _make_plan(self, _digest: str, body: bytes) -> bytes:
        plan = self._holder.make_plan(Terms.decode(body))
        subject = plan.terms.scope.subject
        self._log.info("plan_signed", plan=plan.digest, subject=subject)
        return plan.encoded

    def _open(self, digest: str, body: bytes) -> bytes:
        batch, plan = BatchRequest.decode(body), self._holder.plan(digest)
        answer = self._holder.open(plan, batch.envelopes, seen=batch.seen, left_out=batch.left_out)
        count = len(batch.envelopes)
        self._log.info("batch_answered", plan=digest, number=answer.number, reports=count)
        return answer.encoded

    def _end(self, digest: str, _body: bytes) -> bytes:
        with suppress(PrivacyError):  # An unknown plan has no key.
            self._holder.end(self._holder.plan(digest))
            self._log.info("plan_ended", plan=digest)
        return b""

    def _route(self, method: str, path: str, work: Callable[[str, bytes], bytes]) -> None:
        async def serve(request: Request) -> Response:
            given = request.headers.get("Authorization", "").encode()
            if not hmac.compare_digest(given, self._authorization):
                return _problem(401, "token_refused", "this is not the token of its cloud")
            if self._num_requests >= REQUESTS_MAX:
                return _problem(503, "key_holder_busy", "too many requests are under way")
            self._num_requests += 1
            try:
                body = await _body(request)
                if isinstance(body, Response):
                    return body
                digest = request.path_params.get("plan", "")
                return await asyncio.to_thread(self._answer, work, digest, body)
            finally:
                self._num_requests -= 1

        self.app.add_route(path, serve, [method])

    def _answer(self, work: Callable[[str, bytes], bytes], digest: str, body: bytes) -> Response:
        try:
            if self.damage is None:
                return _response(200, work(digest, body))
        except PrivacyError as error:
            self._log.warning("request_refused", problem=error.problem, detail=error.detail)
            refusals = error.refusals if isinstance(error, BatchError) else ()
            problem = Problem(problem=error.problem, detail=error.detail, refusals=refusals)
            return _response(400 if error.problem == "malformed" else 409, problem.encode())
        except LedgerError as error:
            self.damage = error
            self.stop()
        except StoreError as error:
            self._log.error("store_failed", error=str(error))
            return _problem(503, "store_failed", "the key holder's disk fails")
        return _problem(503, "ledger_damaged", "the key holder's ledger is damaged, so it stops")


async def _body(request: Request) -> bytes | Response:
    """Return a request's body, or the refusal of one that is too long, too slow or cut off."""
    too_large = _problem(413, "too_large", f"a request has {BODY_BYTES_MAX} bytes at most")
    if int(request.headers.get("Content-Length", 0)) > BODY_BYTES_MAX:
        return too_large
    body = bytearray()
    with suppress(TimeoutError):
        async with asyncio.timeout(BODY_SECONDS):
            while (message := await request.receive())["type"] == "http.request":
                body += message.get("body", b"")
                if len(body) > BODY_BYTES_MAX:
                    return too_large
                if not message.get("more_body"):
                    return bytes(body)
    return _problem(408, "request_incomplete", "the request did not arrive in time")


def _response(status: int, content: bytes) -> Response:
    return Response(content, status, media_type=MEDIA_TYPE)


def _problem(status: int, problem: str, detail: str) -> Response:
    return _response(status, Problem(problem=problem, detail=detail).encode())


def serve(settings: KeyHolderSettings) -> None:
    """Be a key holder until stopped.

    Raises:
        LedgerError: the ledger is damaged, missing or rolled back.
        SettingsError: opendp is missing, the token is unusable, or the port is taken.
        StoreError: the disk fails, or another service uses the folder.
    """
    check_sampler()
    limits = PlanLimits(
        max_epsilon=settings.max_epsilon, delta=settings.privacy_delta, batch_min=settings.batch_min
    )
    holder = KeyHolder(settings.ledger(), limits)
    with own_directory(settings.directory), _listen(settings) as listener:
        close_folder(settings.directory)
        token_file = settings.cloud_token_file or settings.directory / TOKEN_FILE
        if settings.cloud_token_file is None and not token_file.exists():
            write_private(token_file, f"{secrets.token_urlsafe(32)}\n".encode())
        credential = settings.directory / TLS_FILE
        certificate = write_credential(holder.signing_key, credential)
        service = Service(holder, read_token(token_file), certificate)
        configuration = uvicorn.Config(
            service.app,
            ssl_certfile=credential,
            log_config=None,
            access_log=False,
            server_header=False,
            proxy_headers=False,
            ws="none",
            timeout_graceful_shutdown=SHUTDOWN_SECONDS,
            **BOUNDED,
        )
        server = uvicorn.Server(configuration)
        service.stop = lambda: setattr(server, "should_exit", True)
        # The server raises the signal again when it has stopped, which would kill the process.
        signal.signal(signal.SIGTERM, lambda *_: service.stop())
        host, port = listener.getsockname()[:2]
        host = f"[{host}]" if ":" in host else host
        sys.stdout.write(
            f"fingerprint  {holder.fingerprint}\n"
            f"address      https://{host}:{port}\n"
            f"token file   {token_file}\n"
        )
        sys.stdout.flush()
        server.run([listener])
    if service.damage is not None:
        raise service.damage


def _listen(settings: KeyHolderSettings) -> socket.socket:
    host, port = settings.listen_host, settings.listen_port
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return socket.create_server((host, port), family=family)
    except OSError as error:
        raise SettingsError(f"cannot listen on {host}:{port}: {error}") from error


def write_credential(signing_key: ec.EllipticCurvePrivateKey, path: Path) -> bytes:
    """Write a new TLS key and its certificate as one PEM file; return the issuer's in DER.

    TLS gets a key of its own, so that no handshake is signed by the key that signs plans.

    Raises:
        StoreError: the file cannot be written.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    write_private(path, pem + _issue(signing_key, key, "service").public_bytes(Encoding.PEM))
    return _issue(signing_key, signing_key, ISSUER).public_bytes(Encoding.DER)


def _issue(
    issuer: ec.EllipticCurvePrivateKey, key: ec.EllipticCurvePrivateKey, name: str
) -> x509.Certificate:
    builder = x509.CertificateBuilder(
        issuer_name=x509.Name.from_rfc4514_string(f"CN={ISSUER}"),
        subject_name=x509.Name.from_rfc4514_string(f"CN={name}"),
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
    )
    builder = builder.not_valid_before(_VALID[0]).not_valid_after(_VALID[1])
    constraints = x509.BasicConstraints(ca=key is issuer, path_length=None)
    return builder.add_extension(constraints, critical=True).sign(issuer, hashes.SHA256())
