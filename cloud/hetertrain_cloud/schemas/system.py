"""The API's responses about alerts, the audit trail, settings, supervisors and health."""

from datetime import datetime
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field

from hetertrain_cloud.schemas.fields import Body
from hetertrain_cloud.schemas.json_values import mended

Severity = Literal["critical", "warning", "info"]
ALERTS_MAX = 200


class AlertShown(Body):
    """A condition that requires attention; it is active while its cause lasts."""

    code: str = Field(description="stable, for programs", examples=["job_stalled"])
    severity: Severity
    kind: str = Field(
        description="what it is about: job, node, broker, authority, claim, token, server or user",
        examples=["job"],
    )
    name: str = Field(
        description="the name of its subject, if it has exactly one", examples=["driving"]
    )
    text: str = Field(examples=["driving has produced no version since 2026-01-01T12:00:00Z."])
    advice: str = Field(description="what to do")
    since: datetime | None = Field(description="null: not known")
    summary: str = Field("", description="the problem in one sentence")
    node: str | None = Field(
        None, description="the first vehicle that causes a job's or a release's alert, if any"
    )
    rollback_version: int | None = Field(
        None, description="the version to roll the job back to; null: a rollback would not help"
    )


class Alerts(Body):
    """The active alerts, the most severe first."""

    items: list[AlertShown] = Field(description=f"at most {ALERTS_MAX}")
    by_code: dict[str, int] = Field(
        description="how many there are in all", examples=[{"job_stalled": 1}]
    )
    by_severity: dict[str, int] = Field(examples=[{"warning": 1}])


class Entry(Body):
    """An audit entry: one change, its author, and the values before and after."""

    number: int
    at: datetime
    actor: str
    action: str
    kind: str
    object: str
    # Only what is shown is mended: the digest covers what was stored.
    before: Annotated[dict[str, Any] | None, BeforeValidator(mended)]
    after: Annotated[dict[str, Any] | None, BeforeValidator(mended)]
    digest: str


class Verification(Body):
    """Whether the audit trail is intact."""

    entries: int
    head: str = Field(description="digest of the newest entry; note it down elsewhere")
    broken_at: int | None = Field(description="the first entry that was altered; null: none")


class SettingShown(Body):
    """A setting's effective value."""

    name: str = Field(examples=["listen_port"])
    description: str
    value: str | None = Field(description="null: unset", examples=["8443"])
    is_given: bool = Field(description="by flag, variable or file; otherwise it is the default")
    variable: str = Field(
        description="the environment variable that sets it",
        examples=["HETERTRAIN_CLOUD_LISTEN_PORT"],
    )


class AuthorityShown(Body):
    """The fleet's certificate authority."""

    fingerprint: str = Field(description="SHA-256 of the certificate, hexadecimal")
    begins_at: datetime
    expires_at: datetime


class CertificateShown(Body):
    """One of the cloud's own certificates."""

    name: str = Field(description="what it is for", examples=["the API"])
    expires_at: datetime


class ConnectedBroker(Body):
    """The broker as nodes reach it."""

    kind: str = Field(
        description="mosquitto: it enforces our access rights; external: its operator manages "
        "them; embedded: the built-in broker, without access rights",
        examples=["mosquitto"],
    )
    host: str
    port: int
    is_tls: bool
    websocket_path: str | None
    error: str = Field(description="empty: the control plane is connected to it")
    access_error: str = Field(description="empty: its rules are up to date")


class ReplicaShown(Body):
    """A running control plane."""

    name: str = Field(description="its host's name and a random suffix", examples=["cloud-3f09a1"])
    version: str = Field(description="of the software", examples=["0.11.0.dev0"])
    started_at: datetime
    is_leader: bool = Field(
        description="whether it sends assignments and does the other maintenance"
    )


class SettingsShown(Body):
    """The control plane itself; nothing in it is secret."""

    version: str = Field(description="of the software", examples=["0.11.0.dev0"])
    python: str = Field(examples=["3.14.2"])
    machine: str = Field(examples=["Linux x86_64"])
    database: str = Field(description="sqlite or postgresql", examples=["postgresql"])
    disk_free_share: float | None = Field(
        description="of the disk of the state directory; null: not known", examples=[0.42]
    )
    disk_free_bytes: int
    authority: AuthorityShown
    certificates: list[CertificateShown]
    broker: ConnectedBroker
    settings: list[SettingShown]
    replica: str = Field(description="the one that answers", examples=["cloud-3f09a1"])
    replicas: list[ReplicaShown] = Field(description="all control planes of this database")


class Health(Body):
    """Confirms that the service is running."""

    status: str = Field(examples=["ok"])


class Readiness(Body):
    """Whether the service can do its work, and if not, why."""

    is_ready: bool = Field(description="whether the database answers; the broker does not count")
    database: str = Field(description="empty: no problem")
    broker: str = Field(description="empty: no problem")
    access: str = Field(description="empty: the broker's rules are up to date")


class SupervisorShown(Body):
    """A process that runs aggregators."""

    name: str = Field(examples=["aggregators-0"])
    is_live: bool
    seen_at: datetime = Field(description="its last report")
    jobs: list[str] = Field(description="the jobs placed on it, including stopped ones")
