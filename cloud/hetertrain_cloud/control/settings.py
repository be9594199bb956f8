"""Settings of the cloud side: control plane, supervisor, and what they tell nodes."""

import ipaddress
import os
import socket
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, Self

from pydantic import AfterValidator, Field, SecretStr, model_validator

from hetertrain_cloud.control.sso_settings import SsoSettings
from hetertrain_cloud.key_holder.key_holders import KeyHolders
from hetertrain_cloud.schemas.system import SettingShown
from hetertrain_cloud.store.bucket import StoreSettings
from hetertrain_core.base.config import is_secret, variable_name, warn
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.identity.hosts import matching_hosts
from hetertrain_core.identity.known_brokers import (
    HOST_CHARACTERS_MAX,
    RETIRED_HOSTS_MAX,
    read_broker_ca,
)
from hetertrain_core.link.service import ConnectionSettings
from hetertrain_core.protocol import topics

if TYPE_CHECKING:
    from hetertrain_cloud.control.db.database import Database

CONTROL_DIRECTORY = "control"
MANAGED_PORT = 8883
EMBEDDED_FOLDER, MANAGED_FOLDER = "broker", "managed-broker"
"""In the state directory."""
_TLS_FILES = ("tls_ca_file", "tls_certificate_file", "tls_key_file")
_LOOPBACKS = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104  # binds nothing


def check_networks(text: str) -> str:
    """Check a list of networks, separated by commas, and return it.

    Raises:
        ValueError: one of them is neither an address nor a network.
    """
    for network in filter(None, text.split(",")):
        ipaddress.ip_network(network.strip())
    return text


def split_hosts(text: str) -> tuple[str, ...]:
    """Return the hosts of a list that is separated by commas."""
    return tuple(host.strip() for host in text.split(",") if host.strip())


def _last_ran_embedded(state: Path) -> bool:
    """Tell by the configuration that each start of a broker rewrites."""
    embedded, managed = (
        file.stat().st_mtime if os.access(file, os.F_OK) else 0
        for file in (
            state / EMBEDDED_FOLDER / "rumqttd.toml",
            state / MANAGED_FOLDER / "mosquitto.conf",
        )
    )
    return embedded > managed


def _as_text(value: object) -> str | None:
    if isinstance(value, tuple):
        return ";".join(value) or None
    return None if value is None else str(value)


class CloudSettings(SsoSettings, StoreSettings, ConnectionSettings):
    """Settings of the cloud side."""

    section: ClassVar[str] = "cloud"

    role: Literal["all", "control", "aggregators"] = Field(
        "all",
        description="what this process runs; control: the control plane alone, as one of any "
        "number of replicas; aggregators: the jobs' aggregators alone; both need PostgreSQL and an "
        "external broker",
    )
    leader_lease_seconds: float = Field(
        10.0,
        ge=2,
        le=300,
        description="with PostgreSQL, another replica takes over from a leader that has been "
        "silent for this long",
    )
    bootstrap_token_file: Path | None = Field(
        None,
        description="file with the one-time token for the first admin, 16 to 128 characters; "
        "unset: one is generated, which role control refuses",
    )
    supervisor_name: str | None = Field(
        None,
        description="with store_url, the name under which jobs are placed on this process and its "
        "state directory; it must not change; unset: the host name",
    )
    listen_host: str = Field("127.0.0.1", description="address that the API listens on")
    listen_port: int = Field(
        8443, ge=0, le=65535, description="port that the API listens on; 0: any free port"
    )
    hosts: str = Field(
        "localhost,127.0.0.1",
        description="comma-separated names and addresses of this machine, for the API's "
        "certificate",
    )
    tls_directory: Path | None = Field(
        None,
        description="directory with the API's tls.crt and tls.key; unset: the fleet CA issues them",
    )
    trusted_proxies: Annotated[str, AfterValidator(check_networks)] = Field(
        "",
        description="addresses or networks of proxies in front of the API, such as "
        "10.0.0.0/8,::1; for their requests, X-Forwarded-For names the caller",
    )
    database_url: SecretStr | None = Field(
        None, description="SQLAlchemy URL of the database; unset: SQLite in the state directory"
    )
    database_password_file: Path | None = Field(
        None,
        description="a file that holds the password, for a database_url without one; it is read "
        "for each new connection",
    )
    authority_directory: Path | None = Field(
        None,
        description="directory with the fleet CA's authority.key and authority.crt; unset: in the "
        "state directory",
    )
    authority_passphrase_file: Path | None = Field(
        None, description="file with the passphrase of authority.key; unset: one is generated"
    )
    broker: Literal["embedded", "managed", "mosquitto-acl", "mosquitto", "external"] = Field(
        "managed",
        description="managed: the cloud runs a Mosquitto with mutual TLS and access rights, by "
        "default on port 8883 of listen_host, and advertises the first of hosts; mosquitto-acl: "
        "such a Mosquitto elsewhere, with `broker renew` beside it; mosquitto: one with dynamic "
        "security, for small fleets; external: any broker with mutual TLS, whose rights you "
        "manage; embedded: a built-in broker on loopback, open to all local users, which a cloud "
        "that last ran it keeps while this is unset",
    )
    advertised_host: str | None = Field(
        None, description="the broker's host as nodes reach it; unset: broker_host"
    )
    advertised_port: int | None = Field(
        None, ge=1, le=65535, description="the broker's port as nodes reach it; unset: broker_port"
    )
    advertised_websocket_path: str | None = Field(
        None, description="nodes connect by MQTT over WebSocket at this path; unset: by TCP"
    )
    retired_broker_hosts: str = Field(
        "",
        description="names and addresses of brokers that were stolen or shut down, separated by "
        "commas: a certificate for one of them is not renewed, and nodes stop using them",
    )

    allow_older_landlock: bool = Field(
        False,
        description="run packaged tasks on Linux 5.13 to 6.11, where the sandbox restricts files "
        "and network, but not signals and abstract sockets",
    )
    key_holders_file: Path | None = Field(
        None,
        description="TOML file that lists key holders by name; unset: only the cloud's own",
    )
    require_second_approval: bool = Field(
        False, description="a release must be approved by a user other than its creator"
    )
    audit_retention_days: int | None = Field(
        None,
        ge=1,
        le=36_500,
        description="delete audit entries after this many days; unset: keep all",
    )
    credential_retention_days: int | None = Field(
        None,
        ge=1,
        le=36_500,
        description="delete API tokens and unused enrolment tokens this long after they expire; "
        "unset: never",
    )

    @model_validator(mode="before")
    @classmethod
    def _choose_broker(cls, given: Any) -> Any:
        if not isinstance(given, dict):
            return given
        state = given.get("state_directory", cls.model_fields["state_directory"].default)
        # Its nodes have no TLS, and so cannot follow it to another broker.
        if "broker" not in given and _last_ran_embedded(Path(str(state))):
            return given | {"broker": "embedded"}
        if given.get("broker", "managed") != "managed":
            return given
        listens, hosts = (
            str(given.get(name, cls.model_fields[name].default))
            for name in ("listen_host", "hosts")
        )
        defaults = {
            "broker_host": _LOOPBACKS.get(listens, listens),
            "broker_port": MANAGED_PORT,
            "advertised_host": next(iter(split_hosts(hosts)), None),
        }
        return defaults | given

    @model_validator(mode="after")
    def _check_role(self) -> Self:
        if self.role == "all":
            return self
        url = "" if self.database_url is None else self.database_url.get_secret_value()
        if not url.startswith("postgres"):
            raise ValueError(
                f"role {self.role} shares its database with other processes, which SQLite cannot "
                "do across machines: set database_url to postgresql://USER@HOST/NAME"
            )
        if self.broker in ("embedded", "managed"):
            raise ValueError(
                f"role {self.role} shares its broker with other processes, but each would start "
                f"its own {self.broker} broker: set broker to mosquitto-acl, and broker_host"
            )
        return self

    @model_validator(mode="after")
    def _check_sharing(self) -> Self:
        if self.store_url is None:
            if self.supervisor_name is not None:
                raise ValueError("supervisor_name has no effect without store_url")
            return self
        url = "" if self.database_url is None else self.database_url.get_secret_value()
        if not url.startswith("postgres"):
            raise ValueError("store_url needs PostgreSQL: set database_url")
        if self.runs_aggregators and not topics.is_name(self.supervisor):
            raise ValueError(
                f"{self.supervisor!r} cannot name a supervisor: set supervisor_name to 1 to 64 "
                "letters, digits and . _ -"
            )
        return self

    @property
    def supervisor(self) -> str:
        """The name under which jobs are placed on this process."""
        return self.supervisor_name or socket.gethostname()

    @property
    def runs_control(self) -> bool:
        """Whether this process runs a control plane."""
        return self.role != "aggregators"

    @property
    def runs_aggregators(self) -> bool:
        """Whether this process runs aggregators, and the server of files."""
        return self.role != "control"

    @property
    def directory(self) -> Path:
        """The folder of the control plane's state."""
        return self.state_directory / CONTROL_DIRECTORY

    @property
    def jobs_directory(self) -> Path:
        """The folder with a folder for each job's state."""
        return self.state_directory / "jobs"

    @property
    def cache_directory(self) -> Path:
        """The folder with copies of the store's objects."""
        return self.state_directory / "cache"

    @property
    def own_folders(self) -> tuple[Path, ...]:
        """The folders in the state directory that only this cloud uses."""
        cache = [self.cache_directory] if self.store_url else []
        return self.directory, self.jobs_directory, self.state_directory / MANAGED_FOLDER, *cache

    @property
    def files_directory(self) -> Path:
        """The folder of what jobs begin with."""
        return self.directory / "files"

    @property
    def authority(self) -> Path:
        """The folder of the certificate authority."""
        return self.authority_directory or self.directory / "authority"

    @property
    def host_names(self) -> tuple[str, ...]:
        """Names and addresses of this machine."""
        return split_hosts(self.hosts)

    @property
    def advertised_retired_hosts(self) -> tuple[str, ...]:
        """The last of ``retired_broker_hosts``, as many as nodes accept."""
        hosts = split_hosts(self.retired_broker_hosts)
        valid = (host for host in hosts if host.isascii() and len(host) <= HOST_CHARACTERS_MAX)
        return tuple(valid)[-RETIRED_HOSTS_MAX:]

    @property
    def api_certificates(self) -> tuple[Path, ...]:
        """The API's certificate from the fleet CA, and the operator's own if there is one."""
        own = () if self.tls_directory is None else (self.tls_directory / "tls.crt",)
        return (self.directory / "credentials" / "api.crt", *own)

    @property
    def key_holders(self) -> KeyHolders:
        """The key holders that this cloud can reach."""
        # With roles or a store, processes may be on separate machines, and so share no ledger.
        is_alone = self.role == "all" and self.store_url is None
        return KeyHolders(self.key_holders_file, self.state_directory if is_alone else None)

    def shown(self) -> tuple[SettingShown, ...]:
        """Describe the settings in force that are not secret."""
        fields = CloudSettings.model_fields
        return tuple(
            SettingShown(
                name=name,
                description=info.description or "",
                value=_as_text(getattr(self, name)),
                is_given=name in self.model_fields_set,
                variable=variable_name(CloudSettings, name),
            )
            for name, info in fields.items()
            if not is_secret(info)
        )

    def open_database(self, *, allows_standby: bool = False) -> Database:
        """Open the database; ``allows_standby``: for work that only reads.

        Raises:
            SettingsError: the file of its password cannot be read.
            StoreError: its address is wrong.
        """
        # The file server and several commands need the settings, but no database library.
        from hetertrain_cloud.control.db.database import Database
        from hetertrain_cloud.control.db.engines import read_password

        url = f"sqlite:///{self.directory / 'control.db'}"
        if self.database_url is not None:
            url = self.database_url.get_secret_value()
        if self.database_password_file is not None:
            read_password(self.database_password_file)  # A wrong path shows at the start.
        return Database(
            url, password_file=self.database_password_file, allows_standby=allows_standby
        )

    def check_broker_files(self) -> None:
        """Check the broker's CA. A node's TLS files get only a warning, because a cloud may share
        its settings file or its environment with a node.

        Raises:
            SettingsError: ``broker_ca_file`` cannot be read, or a setting would have no effect.
        """
        if self.broker == "managed" and self.broker_websocket_path:
            raise SettingsError("the managed broker has no WebSocket: unset broker_websocket_path")
        if self.broker_ca_file is not None:
            if self.broker == "embedded":
                raise SettingsError("the embedded broker has no TLS: unset broker_ca_file")
            read_broker_ca(self.broker_ca_file)
        warn(
            f"{name}: the cloud uses its own certificates, and broker_ca_file for a broker's own CA"
            for name in _TLS_FILES
            if getattr(self, name)
        )
        self._warn_of_retired_hosts()

    def _warn_of_retired_hosts(self) -> None:
        hosts = split_hosts(self.retired_broker_hosts)
        warn(
            f"{host} in retired_broker_hosts for nodes, because it is the advertised broker: give "
            "the new broker another name"
            for host in matching_hosts([self.advertised_host or self.broker_host], hosts)
        )
        warn(
            f"{host} in retired_broker_hosts for nodes, which get only the last "
            f"{RETIRED_HOSTS_MAX} valid hosts"
            for host in hosts
            if host not in self.advertised_retired_hosts
        )

    def credential(self, user: str) -> dict[str, str | None]:
        """Return the settings by which a part of ours logs in at the broker."""
        if self.broker == "embedded":
            return dict.fromkeys(_TLS_FILES)
        own = self.directory / "credentials"
        return {
            "broker_ca_file": self.broker_ca_file,
            "tls_ca_file": str(self.authority / "authority.crt"),
            "tls_certificate_file": str(own / f"{user}.crt"),
            "tls_key_file": str(own / f"{user}.key"),
        }
