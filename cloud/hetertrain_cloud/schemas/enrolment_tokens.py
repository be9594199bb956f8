"""The API's responses about enrolment and its tokens."""

from datetime import datetime

from pydantic import Field

from hetertrain_cloud.schemas.fields import Body, EnrolmentState, Role


class ClaimShown(Body):
    """An enrolment token, without its secret."""

    id: str
    role: Role
    node: str | None
    labels: dict[str, str]
    uses_max: int
    uses: int
    needs_approval: bool
    created_by: str
    created_at: datetime
    expires_at: datetime
    revoked_at: datetime | None
    cell_hosts: list[str] | None = Field(
        description="the allowed hosts, if it is for a data centre's shards"
    )


class ClaimMade(Body):
    """A new enrolment token."""

    claim: ClaimShown
    secret: str = Field(description="the token that a node enrols with; shown only now")
    fleet_key_advice: str | None = Field(
        None,
        description="says that a vehicle also needs the fleet key's fingerprint, and where that "
        "comes from; null for a gateway, which needs none",
    )


class BrokerShown(Body):
    """The broker's address."""

    host: str
    port: int
    is_tls: bool
    websocket_path: str | None
    ca: str | None = Field(None, description="PEM of the broker's own CA; trust it for MQTT only")
    retired_hosts: tuple[str, ...] = Field(
        (), strict=False, description="brokers never to use again; `host` itself is exempt"
    )


class Enrolment(Body):
    """A node's enrolment status, and everything that it needs to take part."""

    node: str
    role: Role
    state: EnrolmentState
    certificate: str | None = Field(description="PEM; null: approval is pending, so retry later")
    expires_at: datetime | None
    authority: str = Field(description="PEM certificate of the fleet's authority")
    broker: BrokerShown
    jobs: list[str] = Field(description="the jobs whose topics the node may use")
    publish: list[str] = Field(description="topics that it may publish on")
    subscribe: list[str] = Field(description="topics that it may subscribe to")


class Authority(Body):
    """The fleet's certificate authority."""

    certificate: str = Field(description="PEM")
    fingerprint: str = Field(description="SHA-256 of the certificate, hexadecimal")
