"""The key holders that the cloud can reach, by name.

They are listed in one TOML file, which control planes and aggregators all read: it needs no
database, and can be a mounted secret. It is read at each use, so a change needs no restart.

The name ``cloud`` is the cloud's own key holder. Unless the file lists it, it runs inside the
calling process, on a ledger that all processes of the machine share. ``own_key_holder`` keeps it
from being replaced silently.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from pydantic import Field, StrictBool, TypeAdapter, ValidationError

from hetertrain_cloud.key_holder.exchange import read_token
from hetertrain_cloud.key_holder.own_key_holder import OwnKeyHolder, RememberedService
from hetertrain_core.base.config import read_toml
from hetertrain_core.base.errors import SettingsError, StoreError
from hetertrain_core.base.text import printable, suggestion
from hetertrain_core.privacy.records import Record, explain
from hetertrain_core.protocol.messages import Name

if TYPE_CHECKING:
    from hetertrain_cloud.key_holder.client import KeyHolderClient
    from hetertrain_cloud.key_holder.interface import KeyHolderPort

OWN = "cloud"
TRUSTED = "the cloud is trusted"


class Address(Record):
    """One table of the file."""

    url: str
    token_file: Path
    """Relative to the file's folder."""
    fingerprint: Annotated[str, Field(pattern=r"^[0-9a-fA-F]{64}$")] | None = None
    """None: the service proves itself by the token, which suits one that is deployed with us."""
    independent: StrictBool = False
    """Another party runs it, and the cloud's operator has no access to it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NamedKeyHolder:
    """A key holder, and how to present it."""

    name: str
    port: KeyHolderPort
    is_independent: bool

    @property
    def label(self) -> str:
        """What to show beside each ε."""
        return self.name if self.is_independent else f"{self.name} ({TRUSTED})"


@dataclass(frozen=True, slots=True)
class KeyHolders:
    """Finds key holders by name."""

    file: Path | None
    state_directory: Path | None
    """The cloud's; None: this process has no durable disk that all others share."""

    def addresses(self) -> dict[str, Address]:
        """Return what the file lists.

        Raises:
            SettingsError: it cannot be read, or an entry is invalid.
        """
        if self.file is None:
            return {}
        tables = read_toml(self.file, "key_holders_file")
        try:
            found = TypeAdapter(dict[Name, Address]).validate_python(tables)
        except ValidationError as error:
            raise SettingsError(f"{self.file}: {explain(error)}") from error
        for name, address in found.items():
            if address.independent and name == OWN:
                raise SettingsError(f"{self.file}: [{OWN}] is the cloud's own, not independent")
            if address.independent and address.fingerprint is None:
                raise SettingsError(
                    f"{self.file}: [{name}] is independent, so give its fingerprint"
                )
        return found

    @property
    def in_process(self) -> OwnKeyHolder | None:
        """The cloud's own, if it runs in the cloud's processes; raises as ``addresses``."""
        if self.state_directory is None or OWN in self.addresses():
            return None
        return OwnKeyHolder(self.state_directory)

    def problem(self) -> str:
        """Return why the ledger of the cloud's own is unusable; empty: nothing is wrong here."""
        try:
            return own.problem() if (own := self.in_process) else ""
        except SettingsError:  # Whoever names a key holder is told what is wrong with the file.
            return ""
        except StoreError as error:
            return str(error)

    def check(self) -> None:
        """Raise a ``SettingsError`` if an entry or its token is unusable; contact nobody."""
        for name in self.addresses():
            self.reach(name)

    def reach(self, name: str | None = None) -> NamedKeyHolder:
        """Return a key holder without contacting it; None: the cloud's own.

        Raises:
            SettingsError: there is none of this name, its entry is unusable, or the ledger of the
                cloud's own is missing or another's.
            StoreError: the ledger of the cloud's own is damaged, or the disk fails.
        """
        name, addresses = name or OWN, self.addresses()
        if address := addresses.get(name):
            client = self._client(address)
            port: KeyHolderPort = client
            if name == OWN and address.fingerprint is None and self.state_directory is not None:
                port = RememberedService(client, OwnKeyHolder(self.state_directory))
            return NamedKeyHolder(name=name, port=port, is_independent=address.independent)
        if name != OWN:
            hint = suggestion(name, addresses) or ": list it in the cloud's key_holders_file"
            raise SettingsError(f"unknown key holder {printable(name)}{hint}")
        if self.state_directory is None:
            raise SettingsError(
                "this cloud has no disk for a key holder's ledger: run hetertrain key-holder, and "
                f"list it as [{OWN}] in key_holders_file"
            )
        own = OwnKeyHolder(self.state_directory).reach()
        return NamedKeyHolder(name=OWN, port=own, is_independent=False)

    def _client(self, address: Address) -> KeyHolderClient:
        from hetertrain_cloud.key_holder.client import KeyHolderClient

        assert self.file is not None, "the address is from it"
        token = read_token(self.file.parent / address.token_file)
        return KeyHolderClient(address.url, token=token, fingerprint=address.fingerprint)
