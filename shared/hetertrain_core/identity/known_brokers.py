"""What a node has been told about the cloud's broker, in one file beside its certificate.

The settings file is the owner's, so only enrolment writes an address there. An address is stored
together with its CA, and the file is replaced whole, so a power cut cannot separate them.
"""

import base64
import re
import ssl
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Self

from pydantic import AfterValidator, BaseModel, Field

from hetertrain_core.base.config import read_text
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.identity.hosts import matching_hosts
from hetertrain_core.protocol.messages import Text
from hetertrain_core.transport.endpoint import Endpoint

CA_CHARACTERS_MAX = 16 << 10
"""About ten certificates. Vehicles pay for them with each renewal."""
HOST_CHARACTERS_MAX = 253
RETIRED_HOSTS_MAX = 32
"""With the largest CA, so many hosts still fit the answer that a node accepts."""
Place = tuple[str, int, str | None]
"""Host, port and WebSocket path."""
_CERTIFICATE = re.compile(r"-----BEGIN ((?:X509 )?CERTIFICATE)-----([^-]*)-----END \1-----")


def _certificates(pem: str) -> str:
    """Return only the certificates of a PEM text, which may also hold a private key.

    ``ssl`` checks them, because ``cryptography`` objects to public roots with the serial number 0.
    """
    try:
        found = [base64.b64decode(body) for _, body in _CERTIFICATE.findall(pem)]
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        for each in found:
            context.load_verify_locations(cadata=each)
    except ValueError, ssl.SSLError:
        found = []
    if not (text := "".join(map(ssl.DER_cert_to_PEM_cert, found))):
        raise ValueError("it must hold certificates in PEM")
    if len(text) > CA_CHARACTERS_MAX:
        raise ValueError(f"it has over {CA_CHARACTERS_MAX} bytes: keep only the broker's root CAs")
    return text


def _one_word(text: str) -> str:
    """Keep a host or path from adding anything to the request for a tunnel or a WebSocket."""
    if " " in text or not text.isprintable():
        raise ValueError("it must have no spaces or control characters")
    return text


BrokerCa = Annotated[str, AfterValidator(_certificates)]
RetiredHosts = Annotated[
    tuple[Annotated[str, Field(max_length=HOST_CHARACTERS_MAX)], ...],
    Field(max_length=RETIRED_HOSTS_MAX),
]


class BrokerAddress(BaseModel, frozen=True, defer_build=True):
    """Where a node finds its broker. The cloud chooses this."""

    host: Annotated[
        str, Field(min_length=1, max_length=HOST_CHARACTERS_MAX), AfterValidator(_one_word)
    ]
    port: Annotated[int, Field(ge=1, le=65535)]
    is_tls: bool
    websocket_path: Annotated[Text, AfterValidator(_one_word)] | None
    ca: BrokerCa | None = None
    """The broker's own CA, which is trusted for MQTT only."""
    retired_hosts: RetiredHosts | None = None
    """The hosts of brokers that were stolen or shut down. Stored addresses may have None."""

    @classmethod
    def of(cls, endpoint: Endpoint) -> BrokerAddress:
        """Return an endpoint's address."""
        return cls.model_construct(
            host=endpoint.host,
            port=endpoint.port,
            is_tls=endpoint.ca_file is not None,
            websocket_path=endpoint.websocket_path,
            ca=endpoint.ca_pem,
        )

    @property
    def place(self) -> Place:
        """The address without its CA."""
        return self.host, self.port, self.websocket_path

    def retires(self, host: str) -> bool:
        """Tell whether a host is retired. This address's own never is, so one always remains."""
        is_listed = bool(matching_hosts([host], self.retired_hosts or ()))
        return is_listed and not matching_hosts([host], [self.host])

    def __str__(self) -> str:
        return f"{self.host}:{self.port}{self.websocket_path or ''}"


class KnownBrokers(BaseModel, frozen=True, defer_build=True):
    """The file's content. A node that an earlier version enrolled begins without any."""

    enrolled: Place | None = None
    """What the settings say unless their owner has changed them."""
    is_unconfirmed: bool = False
    """The cloud has never advertised ``enrolled``, so the owner may have chosen it."""
    advertised: BrokerAddress | None = None
    working: BrokerAddress | None = None
    """Where the node was last connected."""
    has_moved: bool = False
    """Whether ``advertised`` has changed since then."""

    @classmethod
    def read(cls, file: Path) -> Self:
        """Return a file's content. If it is missing or damaged, the settings still apply."""
        try:
            return cls.model_validate_json(file.read_bytes())
        except OSError, ValueError:
            return cls()

    def told(self, address: BrokerAddress) -> Self:
        """Add what the API advertises now. A node never gives up TLS at the cloud's word."""
        if not address.is_tls:
            return self
        before = self.advertised
        if before is not None and (address.place, address.ca) == (before.place, before.ca):
            return self.model_copy(update={"advertised": address})
        changes = {
            "advertised": address,
            "has_moved": self.advertised is not None,
            "is_unconfirmed": self.is_unconfirmed and address.place != self.enrolled,
        }
        return self.model_copy(update=changes)

    def is_retired(self, host: str) -> bool:
        """Tell whether the cloud has retired a broker's host."""
        return self.advertised is not None and self.advertised.retires(host)

    def with_enrolled(self, place: Place) -> Self:
        """Note the address in the settings of a node that follows the cloud."""
        if place == self.enrolled:
            return self
        is_unconfirmed = self.advertised is None or self.advertised.place != place
        return self.model_copy(update={"enrolled": place, "is_unconfirmed": is_unconfirmed})

    def endpoints(self, configured: Endpoint, *, follows: bool) -> list[Endpoint]:
        """Return what to try, the most promising first. Unless the node ``follows`` the cloud, only
        their CAs differ, and even a retired host stays. A CA in the settings always stays.
        """
        own = BrokerAddress.of(configured)
        if self.advertised is not None:
            own = own.model_copy(update={"ca": self.advertised.ca})
        order = (self.advertised if self.has_moved else None, self.working or own, self.advertised)
        found = []
        for address in filter(None, (*order, own)):
            if follows and self.is_retired(address.host):
                continue
            host, port, path = address.place if follows else own.place
            pem = configured.ca_pem or address.ca
            found.append(replace(configured, host=host, port=port, websocket_path=path, ca_pem=pem))
        return list(dict.fromkeys(found))


def brokers_file(certificate_file: str | Path) -> Path:
    """Return the file of the node with this certificate."""
    path = Path(certificate_file)
    return path.parent / f"{path.stem}.brokers.json"


def read_broker_ca(file: str) -> str:
    """Return the certificates in a broker's CA file.

    Raises:
        SettingsError: it cannot be read, or has none or too many.
    """
    text = read_text(Path(file), "broker_ca_file")
    try:
        return _certificates(text)
    except ValueError as error:
        raise SettingsError(f"cannot use broker_ca_file {file}: {error}") from error
