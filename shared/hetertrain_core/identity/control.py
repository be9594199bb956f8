"""Talks to the control plane over HTTPS: checks whom it talks to, and turns refusals into errors.

The control plane's certificate is signed by the fleet's own authority. A client that has the
authority's certificate in a file uses that. With a claim or a fingerprint it fetches the
certificate first, and trusts it only if its SHA-256 is the expected one.
"""

import hashlib
import io
import json
import ssl
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any
from urllib.parse import urlsplit

import httpx2

from hetertrain_core.base.errors import ControlError, SettingsError
from hetertrain_core.base.url_paths import check_path, url_path
from hetertrain_core.identity.api_trust import api_context
from hetertrain_core.storage.files import reserved_temporary, write_whole
from hetertrain_core.transport.endpoint import client_context
from hetertrain_core.transport.http.http_proxy import URL_ADVICE, proxy_for

STORED_BYTES_PER_SECOND = 1 << 20
"""An upload is answered once it is in the store, which may be as slow as this."""
TIMEOUT_SECONDS = 30.0
"""For each step. A handshake can take two round trips of ten seconds."""
PREFIX = "/api/v1"
ANSWER_BYTES_MAX = 4 << 20
"""Of what a node takes from its control plane, unless it says otherwise."""
_LOOPBACK = ("127.0.0.1", "localhost", "::1")


class ControlClient:
    """A client of one control plane, for the time of a ``with`` block.

    Its methods take a path below ``/api/v1``. One that contains a name comes from ``url_path``.
    """

    def __init__(
        self,
        url: str,
        *,
        authority_pem: str | None = None,
        token: str | None = None,
        timeout_seconds: float = TIMEOUT_SECONDS,
    ) -> None:
        """Trust the authority given, else what the system trusts.

        Raises:
            SettingsError: the address is not https, and not on this machine.
        """
        if not is_secure_url(url):
            raise SettingsError(f"the control plane's address must be https://HOST, not {url!r}")
        self.url = url.rstrip("/")
        context = api_context(authority_pem)
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        self._http = http_client(self.url, context, timeout_seconds)
        self._http.headers.update(headers | {"User-Agent": "hetertrain"})

    def __enter__(self) -> ControlClient:
        return self

    def __exit__(
        self,
        _kind: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        self._http.close()

    def get(self, path: str, **query: object) -> Any:
        """Read something.

        Raises:
            ControlError: it was refused, or the control plane cannot be reached.
        """
        return self.ask("GET", path, query=query).json()

    def post(self, path: str, body: object = None) -> Any:
        """Make or order something; see ``get``."""
        response = self.ask("POST", path, body=body)
        return response.json() if response.content else None

    def request_as_node(
        self, path: str, body: object, bytes_max: int = ANSWER_BYTES_MAX
    ) -> dict[str, Any]:
        """Post something for a node, which does not trust the answer: that must be a JSON object
        of ``bytes_max`` at most. Without a ``body``, it only reads. See ``get``.
        """
        try:
            method = "GET" if body is None else "POST"
            return _bounded(self._http, method, _api_path(path), body, bytes_max)
        except httpx2.HTTPError as error:
            raise _unreachable(self.url, error) from error

    def change(self, method: str, path: str, body: object) -> Any:
        """Change what is at ``path``, as it is right now; see ``get``."""
        etag = self.ask("GET", path).headers["ETag"]
        return self.ask(method, path, body=body, headers={"If-Match": etag}).json()

    def delete(self, path: str) -> None:
        """Delete something; see ``get``."""
        self.ask("DELETE", path)

    def ready(self) -> Any:
        """Return what ``/readyz`` says, ready or not.

        Raises:
            ControlError: the control plane cannot be reached.
        """
        try:
            return self._http.get("/readyz").json()
        except (httpx2.HTTPError, ValueError) as error:
            raise _unreachable(self.url, error) from error

    def download(self, path: str, target: Path) -> int:
        """Write what is at ``path`` into a file, whole or not at all; return its bytes."""
        try:
            with self._http.stream("GET", _api_path(path)) as response:
                if response.is_error:
                    response.read()
                    raise _refusal(response)
                write_whole(target, response.iter_bytes(), reserved_temporary(target))
        except httpx2.HTTPError as error:
            raise _unreachable(self.url, error) from error
        return target.stat().st_size

    def upload(self, content: bytes | Path) -> str:
        """Have a file at the control plane; return its name there. A path is streamed."""
        try:
            with content.open("rb") if isinstance(content, Path) else io.BytesIO(content) as file:
                name = hashlib.file_digest(file, "sha256").hexdigest()
                timeout = self._patient(file.seek(0, io.SEEK_END) / STORED_BYTES_PER_SECOND)
                file.seek(0)
                path = _api_path(url_path("files", name))
                response = self._http.put(path, content=file, timeout=timeout)
        except httpx2.HTTPError as error:
            raise _unreachable(self.url, error) from error
        if response.is_error:
            raise _refusal(response)
        return name

    def ask(
        self,
        method: str,
        path: str,
        *,
        query: Mapping[str, object] | None = None,
        body: object = None,
        headers: Mapping[str, str] | None = None,
        work_seconds: float = 0.0,
    ) -> httpx2.Response:
        """Send a request, whose response may take ``work_seconds`` longer; see ``get``."""
        given = {k: v for k, v in (query or {}).items() if v is not None}
        try:
            response = self._http.request(
                method,
                _api_path(path),
                params={k: str(v).encode(errors="replace").decode() for k, v in given.items()},
                **json_request(body, headers),
                timeout=self._patient(work_seconds) if work_seconds else httpx2.USE_CLIENT_DEFAULT,
            )
        except httpx2.HTTPError as error:
            raise _unreachable(self.url, error) from error
        if response.is_error:
            raise _refusal(response)
        return response

    def _patient(self, seconds: float) -> httpx2.Timeout:
        """Return the usual timeouts, with so much more time for the response."""
        timeout = httpx2.Timeout(self._http.timeout)
        timeout.read = (timeout.read or TIMEOUT_SECONDS) + seconds
        return timeout


def http_client(
    url: str, context: ssl.SSLContext, timeout_seconds: float = TIMEOUT_SECONDS
) -> httpx2.Client:
    """Return a client for one server, with the proxy that ``proxy_for`` chooses.

    Only ``context`` decides which servers are trusted. A default one reads ``SSL_CERT_FILE``.

    Raises:
        SettingsError: that proxy's URL is malformed, or of a kind that cannot be used.
    """
    base = httpx2.URL(url)
    address = proxy_for(base.raw_host.decode(), base.port or (80 if base.scheme == "http" else 443))
    try:
        has_tls = (address or "").lower().startswith("https:")
        trust = client_context() if has_tls else None
        proxy = httpx2.Proxy(address, ssl_context=trust) if address else None
        return httpx2.Client(
            base_url=base, verify=context, timeout=timeout_seconds, proxy=proxy, trust_env=False
        )
    except ImportError:
        raise SettingsError("SOCKS in HTTPS_PROXY needs socksio: pip install socksio") from None
    except httpx2.InvalidURL, ValueError:  # Their texts can quote a password.
        raise SettingsError(f"cannot use HTTPS_PROXY or ALL_PROXY: {URL_ADVICE}") from None


def _api_path(path: str) -> str:
    check_path(path)
    return PREFIX + path


def is_secure_url(url: str) -> bool:
    """Tell whether secrets may be sent to a URL: it is https, or http on this machine."""
    parts = urlsplit(url)
    is_local = parts.scheme == "http" and parts.hostname in _LOOPBACK
    return is_local or (parts.scheme == "https" and parts.hostname is not None)


def json_request(body: object, headers: Mapping[str, str] | None = None) -> dict[str, Any]:
    """Return httpx's arguments for a JSON body; None: there is none. httpx itself raises on NaN and
    on half a character, which the API refuses with the field's name.
    """
    if body is None:
        return {"headers": dict(headers or {})}
    content = json.dumps(body, ensure_ascii=False, separators=(",", ":"))
    return {
        "content": content.encode(errors="backslashreplace"),
        "headers": {"Content-Type": "application/json", **(headers or {})},
    }


def fetch_authority(url: str, expected: str) -> str:
    """Return the PEM certificate of a control plane's authority, if it has the ``expected``
    SHA-256. Any further certificate in the answer is dropped.

    Raises:
        CredentialError: it is another one: this is not the control plane that was meant.
        ControlError: nobody answers there.
    """
    from hetertrain_core.identity.issued import (
        pinned_authority,  # No other call needs cryptography.
    )

    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        with http_client(url, context) as http:
            pem = str(_bounded(http, "GET", f"{PREFIX}/authority")["certificate"])
    except (httpx2.HTTPError, ControlError, ValueError, KeyError) as error:
        raise _unreachable(url, error) from error
    return pinned_authority(pem, expected)


def _bounded(
    http: httpx2.Client,
    method: str,
    path: str,
    body: object = None,
    bytes_max: int = ANSWER_BYTES_MAX,
) -> dict[str, Any]:
    """Return an answer's JSON object. It is never decompressed, which could take any memory."""
    content = bytearray()
    with http.stream(method, path, json=body, headers={"Accept-Encoding": "identity"}) as response:
        for part in response.iter_raw():
            content += part
            if len(content) > bytes_max:
                raise ControlError("answer_invalid", f"{path}: it has over {bytes_max} bytes")
    if response.is_error:
        raise _refusal(httpx2.Response(response.status_code, content=bytes(content)))
    with suppress(ValueError, RecursionError):
        if isinstance(answer := json.loads(content), dict):
            return answer
    raise ControlError("answer_invalid", f"{path}: it is not a JSON object")


def _unreachable(url: str, error: Exception) -> ControlError:
    text = f"{url}: {type(error).__name__}: {error}"
    if isinstance(error, httpx2.ProxyError):
        text += "; check the credentials in HTTPS_PROXY, and that the proxy allows this address"
    return ControlError("control_unreachable", text)


def _refusal(response: httpx2.Response) -> ControlError:
    try:
        problem = response.json()
        return ControlError(str(problem["code"]), str(problem["detail"]))
    except ValueError, KeyError, TypeError, RecursionError:
        return ControlError(f"http_{response.status_code}", response.text[:200])
