"""What can be set for a shard, and where its files are."""

from pathlib import Path
from typing import ClassVar

from pydantic import Field

from hetertrain_core.base.config import Settings
from hetertrain_core.identity.enrolment import AUTHORITY_FILE, KEY_FILE
from hetertrain_core.protocol.exchanges.shards import HOST_PATTERN
from hetertrain_core.protocol.messages import NAME_PATTERN
from hetertrain_edge.updates.forwarding import PartialForm


class ShardSettings(Settings):
    """Settings of one shard, in a data centre or in a depot."""

    section: ClassVar[str] = "cell"

    node: str = Field(
        pattern=f"^{NAME_PATTERN}$", description="this shard's stable name, such as its pod's"
    )
    depot: bool = Field(
        False,
        description="serve only the vehicles that name this shard, over an uplink that may be "
        "metered and is often down",
    )
    control_url: str = Field(description="URL of the control plane, https://HOST:PORT")
    claim_file: Path | None = Field(
        None,
        description="file with an enrolment token for shards; read only when the shard must enrol",
    )
    state_directory: Path = Field(
        Path("state"), description="directory for the shard's key, broker and gateways"
    )
    advertised_host: str = Field(
        pattern=f"^{HOST_PATTERN}$",
        description="this shard's host as vehicles reach it; the enrolment token must allow it",
    )
    advertised_port: int | None = Field(
        None, ge=1, le=65535, description="its port as vehicles reach it; unset: listen_port"
    )
    listen_host: str = Field(
        "127.0.0.1",
        pattern=f"^{HOST_PATTERN}$",
        description="address that the shard's broker and probes listen on; 0.0.0.0: all",
    )
    listen_port: int = Field(8883, ge=1, le=65535, description="port of the shard's broker")
    probe_port: int | None = Field(
        None, ge=1, le=65535, description="port of /healthz and /readyz, over HTTP; unset: none"
    )
    broker_host: str | None = Field(
        None, description="the cloud's broker as this shard reaches it; unset: as vehicles do"
    )
    broker_port: int | None = Field(
        None, ge=1, le=65535, description="its port; unset: as for vehicles"
    )
    drain_seconds: float = Field(
        90.0,
        ge=0,
        allow_inf_nan=False,
        description="after SIGTERM, how long to wait for vehicles to leave and for the cloud to "
        "acknowledge the backlog; a depot does not wait",
    )
    forward: PartialForm = Field(
        PartialForm.EXACT,
        description="how gateways forward updates to the cloud, as for hetertrain gateway",
    )
    forward_seconds: float | None = Field(
        None,
        gt=0,
        allow_inf_nan=False,
        description="how long gateways collect updates before forwarding them, as for hetertrain "
        "gateway",
    )
    local_versions: bool = Field(
        True, description="whether gateways aggregate local versions, as for hetertrain gateway"
    )
    inbox_mib_max: int = Field(
        1024,
        ge=1,
        description="each gateway's disk space for updates that the cloud has not acknowledged",
    )

    @property
    def directory(self) -> Path:
        """The folder of this cell's state."""
        return (self.state_directory / self.node).absolute()

    @property
    def broker_directory(self) -> Path:
        """The folder of its Mosquitto."""
        return self.directory / "broker"

    @property
    def gateways_directory(self) -> Path:
        """The folder with a folder for each gateway's state."""
        return self.directory / "gateways"

    def certificate_of(self, gateway: str) -> Path:
        """Return where a gateway's certificate is; all are for the cell's one key."""
        return self.directory / "certificates" / f"{gateway}.crt"

    def credential(self, gateway: str) -> dict[str, str]:
        """Return the settings by which a gateway logs in at either broker."""
        return {
            "tls_ca_file": str(self.directory / AUTHORITY_FILE),
            "tls_certificate_file": str(self.certificate_of(gateway)),
            "tls_key_file": str(self.directory / KEY_FILE),
        }
