"""An S3 bucket, through boto3: objects that are written once, read and deleted. It is the only
module that imports the library, and does so when a bucket is opened.
"""

import base64
import hashlib
import re
import shutil
import threading
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from random import SystemRandom
from typing import IO, Annotated, Any, Protocol, Self
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field, model_validator

from hetertrain_core.base.config import Settings, read_text
from hetertrain_core.base.errors import SettingsError, StoreError, install_advice
from hetertrain_core.transport.http.http_proxy import is_exempt

CONNECT_SECONDS, READ_SECONDS = 5, 15
"""Of each attempt: to connect, and for each read or write of the socket."""
ATTEMPTS = 2
"""Of a request that gets no answer; each one can take as long as the timeouts."""
BUSY_ATTEMPTS, BUSY_PAUSE_SECONDS = 7, 0.25
"""Of a request that the server asks us to repeat. The pauses double, and take 16 s at most."""
OBJECT_BYTES_MAX = 5 << 30
"""What S3 takes in one request."""
BLOCK_BYTES = 1 << 20
_URL = re.compile(r"s3://([a-z0-9][a-z0-9.-]{1,61}[a-z0-9])((?:/[\w-][\w.-]*)*)/?", re.ASCII)
_ABSENT = ("404", "NoSuchKey")
_BUSY_STATUSES = (429, 500, 502, 503, 504)
_BUSY_CODES = ("ConditionalRequestConflict", "OperationAborted", "RequestTimeout")


def _check_url(text: str) -> str:
    if not _URL.fullmatch(text):
        raise ValueError("write it as s3://BUCKET or s3://BUCKET/PREFIX")
    return text


def _check_endpoint(text: str) -> str:
    url = urlsplit(text)
    has_address = url.hostname and url.port != 0
    if url.scheme not in ("http", "https") or not has_address or "@" in url.netloc or url.query:
        raise ValueError("write it as https://HOST or https://HOST:PORT, without credentials")
    return text


class StoreSettings(Settings):
    """Where the cloud's processes share their files."""

    store_url: Annotated[str, AfterValidator(_check_url)] | None = Field(
        None,
        description="s3://BUCKET/PREFIX for models, packages and releases; history then goes to "
        "the database, which must be PostgreSQL; unset: both are in the state directory",
    )
    store_endpoint: Annotated[str, AfterValidator(_check_endpoint)] | None = Field(
        None, description="URL of an S3-compatible server; unset: Amazon S3"
    )
    store_region: str = Field(
        "us-east-1", pattern=r"^[A-Za-z0-9-]{1,63}$", description="the bucket's region"
    )
    store_ca_file: Path | None = Field(
        None, description="PEM file of the CA of the store's certificate; unset: public CAs"
    )
    store_access_key_file: Path | None = Field(
        None, description="file with the store's access key ID"
    )
    store_secret_key_file: Path | None = Field(
        None, description="file with the store's secret access key"
    )
    store_ambient_credentials: bool = Field(
        False,
        description="instead of key files, use the AWS SDK's credential chain: variables, web "
        "identity, and the instance metadata service",
    )
    store_cache_mib: int = Field(
        1024, ge=1, description="size of the local cache of the store's files, in MiB"
    )

    @model_validator(mode="after")
    def _check_store(self) -> Self:
        if self.store_url is None:
            fields = StoreSettings.model_fields
            for name in fields:
                if getattr(self, name) != fields[name].default:
                    raise ValueError(f"{name} has no effect without store_url")
            return self
        num_keys = sum(map(bool, (self.store_access_key_file, self.store_secret_key_file)))
        if num_keys != (0 if self.store_ambient_credentials else 2):
            raise ValueError(
                "store_url needs either store_access_key_file and store_secret_key_file, or "
                "store_ambient_credentials"
            )
        return self


class Bucket(Protocol):
    """Immutable objects by key; any thread may use it.

    Raises:
        StoreError: from every method; the server refuses, or does not answer in time.
    """

    url: str

    def put(self, key: str, file: IO[bytes]) -> None:
        """Write an object, on the condition that none with other content has this key."""

    def get(self, key: str, file: IO[bytes]) -> bool:
        """Copy an object into a file; False: there is none."""

    def has(self, key: str) -> bool:
        """Tell whether there is an object."""

    def delete(self, key: str) -> None:
        """Delete an object, if there is one."""


class S3Bucket:
    """A ``Bucket`` below a prefix. It reads the key files for each call, so they can be rotated."""

    def __init__(self, settings: StoreSettings) -> None:
        """Check the settings; the server is not asked yet.

        Raises:
            SettingsError: boto3 is not installed, or a file cannot be read.
        """
        found = _URL.fullmatch(settings.store_url or "")
        assert found is not None, "the settings have checked it"
        if find_spec("boto3") is None:
            raise SettingsError(f"store_url needs the extra s3: {install_advice('s3')}")
        self._settings, self._bucket = settings, found[1]
        self._prefix = f"{found[2]}/".lstrip("/")
        self.url = found[0].rstrip("/")
        self._lock = threading.Lock()
        self._keys, self._client = self._read_keys(), None
        if settings.store_ca_file is not None:
            read_text(settings.store_ca_file, "store_ca_file")

    def put(self, key: str, file: IO[bytes]) -> None:
        """Write an object with ``If-None-Match``; the server verifies its MD5."""
        md5 = hashlib.md5(usedforsecurity=False)
        file.seek(0)
        for block in iter(partial(file.read, BLOCK_BYTES), b""):
            md5.update(block)
        if file.tell() > OBJECT_BYTES_MAX:
            raise StoreError(f"{self.url} takes files of 5 GiB at most, not of {file.tell():,} B")
        file.seek(0)
        with self._call("write", key, tolerated=("PreconditionFailed",)) as (client, where):
            client.put_object(
                **where,
                Body=file,
                IfNoneMatch="*",
                ContentMD5=base64.b64encode(md5.digest()).decode(),
                Metadata={"md5": md5.hexdigest()},
            )
            return
        # The first attempt may have succeeded, and its answer been lost.
        with self._call("write", key) as (client, where):
            found = {k.lower(): v for k, v in client.head_object(**where)["Metadata"].items()}
        if found.get("md5") != md5.hexdigest():
            raise StoreError(f"cannot write {self.url}/{key}: it exists with other content")

    def get(self, key: str, file: IO[bytes]) -> bool:
        """Copy an object into a file."""
        with self._call("read", key, tolerated=_ABSENT) as (client, where):
            with closing(client.get_object(**where)["Body"]) as body:
                shutil.copyfileobj(body, file, BLOCK_BYTES)
            return True
        return False

    def has(self, key: str) -> bool:
        """Tell whether there is an object."""
        with self._call("read", key, tolerated=_ABSENT) as (client, where):
            client.head_object(**where)
            return True
        return False

    def delete(self, key: str) -> None:
        """Delete an object."""
        with self._call("delete", key, tolerated=_ABSENT) as (client, where):
            client.delete_object(**where)

    @contextmanager
    def _call(
        self, doing: str, key: str, tolerated: tuple[str, ...] = ()
    ) -> Iterator[tuple[Any, dict[str, str]]]:
        """Lend the client and an object's address; a ``tolerated`` error code ends the block."""
        from botocore.exceptions import BotoCoreError, ClientError
        from urllib3.exceptions import HTTPError

        failed = f"cannot {doing} {self.url}/{key}"
        try:
            yield self._connect(), {"Bucket": self._bucket, "Key": self._prefix + key}
        except ClientError as error:
            # Only the code: the server's text may quote the access key or the signed request.
            if (code := error.response.get("Error", {}).get("Code")) not in tolerated:
                advice = "check the bucket, the keys and their rights"
                if _is_busy(error.response):
                    advice = f"it was busy or failing in {BUSY_ATTEMPTS} attempts, so try later"
                raise StoreError(f"{failed}: the server answers {code}; {advice}") from None
        except (BotoCoreError, HTTPError, SettingsError) as error:
            raise StoreError(f"{failed}: {error}") from None

    def _read_keys(self) -> dict[str, str]:
        keys = {}
        for argument, name in (
            ("aws_access_key_id", "store_access_key_file"),
            ("aws_secret_access_key", "store_secret_key_file"),
        ):
            if (path := getattr(self._settings, name)) is not None:
                keys[argument] = read_text(path, name).strip()
                # With an empty key the library would look elsewhere, also at instance metadata.
                if not re.fullmatch(r"[!-~]+", keys[argument]):
                    raise SettingsError(f"{name} {path} must hold one key, and nothing else")
        return keys

    def _connect(self) -> Any:
        keys = self._read_keys()
        with self._lock:
            if self._client is None or keys != self._keys:
                self._keys, self._client = keys, _client(self._settings, keys)
            return self._client


def _client(settings: StoreSettings, keys: dict[str, str]) -> Any:
    import boto3
    from botocore.config import Config

    server = urlsplit(settings.store_endpoint or "")
    port = server.port or (80 if server.scheme == "http" else 443)
    configuration = Config(
        proxies={} if server.hostname and is_exempt(server.hostname, port) else None,
        connect_timeout=CONNECT_SECONDS,
        read_timeout=READ_SECONDS,
        retries={"mode": "standard", "total_max_attempts": ATTEMPTS},
        # The mode "auto", which the environment can choose, asks the instance metadata service.
        defaults_mode="standard",
        ignore_configured_endpoint_urls=True,
        # Not every S3-compatible server knows the newer checksums.
        request_checksum_calculation="when_required",
        response_checksum_validation="when_required",
        s3={"addressing_style": "path" if settings.store_endpoint else "auto"},
    )
    client = boto3.session.Session(**keys).client(
        "s3",
        endpoint_url=settings.store_endpoint,
        region_name=settings.store_region,
        verify=None if settings.store_ca_file is None else str(settings.store_ca_file),
        config=configuration,
    )
    client.meta.events.register_first("needs-retry.s3", _busy_pause)
    return client


def _is_busy(answer: Mapping[str, Any]) -> bool:
    status = answer.get("ResponseMetadata", {}).get("HTTPStatusCode")
    return status in _BUSY_STATUSES or answer.get("Error", {}).get("Code") in _BUSY_CODES


def _busy_pause(
    response: tuple[object, Mapping[str, Any]] | None, attempts: int, **_: object
) -> float | None:
    """Return the seconds until botocore repeats a request; None leaves it to botocore's rules.

    Those have one limit for timeouts and for quick refusals, and never retry a conflicting write.
    """
    if response is None or attempts >= BUSY_ATTEMPTS or not _is_busy(response[1]):
        return None
    return BUSY_PAUSE_SECONDS * (1 << attempts) * SystemRandom().uniform(0.25, 0.5)
