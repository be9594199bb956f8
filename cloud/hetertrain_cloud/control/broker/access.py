"""Who may do what at the broker, by topic.

A node may publish in its own name only, and hear only its own inbox and its jobs' broadcasts. Which
topics those are follows from its role and jobs. ``BrokerAccess`` makes a broker enforce it.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from hetertrain_core.identity.signing import CLOUD_SIGNER, CONTROL_SIGNER
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.messages import GATEWAY_ROLE

AGGREGATOR, CONTROL = CLOUD_SIGNER, CONTROL_SIGNER
"""The users of the cloud's own parts."""
_ANY = topics.ANY
WATCHED = (
    topics.state(_ANY),
    topics.log(_ANY),
    topics.status(_ANY, _ANY),
    topics.members(_ANY, _ANY),
    topics.CELLS,
)
"""What the control plane listens to."""
ORDERS = (topics.order(_ANY), topics.jobs(_ANY), topics.inbox(_ANY), topics.CELLS)
"""Where the control plane sends orders, and requests for logs."""


@dataclass(frozen=True, slots=True)
class Rights:
    """Topics, with wildcards, that one credential may use."""

    publish: frozenset[str]
    subscribe: frozenset[str]
    shared: Mapping[str, frozenset[str]] = field(default_factory=dict)
    """Further topics to subscribe to, by the name of an audience: all its members have the same."""


def node_rights(node: str, role: str, jobs: list[str], inboxes: Iterable[str] = ()) -> Rights:
    """Return all rights of a node that works on ``jobs``.

    A gateway may publish to the general inboxes of the nodes in ``inboxes``, where ``+`` means all.
    """
    own = own_rights(node, role, jobs)
    general = map(topics.inbox, inboxes if role == GATEWAY_ROLE else ())
    return Rights(own.publish.union(general), own.subscribe | broadcasts(role, jobs))


def broadcasts(role: str, jobs: Iterable[str]) -> frozenset[str]:
    """Return the topics that every node of a role hears of these jobs."""
    cell, jobs = topics.CLOUD_CELL if role == GATEWAY_ROLE else _ANY, tuple(jobs)
    heard = frozenset(
        topic
        for job in jobs
        for topic in (topics.down(job, cell, _ANY), topics.sync(job, cell), topics.order(job))
    )
    if role == GATEWAY_ROLE:
        return heard | {topics.CELLS}
    return heard | {topics.CELLS, *(topics.presence(job, _ANY) for job in (topics.NO_JOB, *jobs))}


def own_rights(node: str, role: str, jobs: Iterable[str]) -> Rights:
    """Return what a node may do besides hearing its jobs' ``broadcasts``."""
    publish = {topics.log(node), topics.files(node, _ANY), topics.probe(node, _ANY)}
    publish.add(topics.state(node, topics.NO_JOB))
    # Its own state too, to notice another process in its name.
    subscribe = {topics.inbox(node), topics.jobs(node), topics.state(node)}
    for job in jobs:
        cell = topics.CLOUD_CELL if role == GATEWAY_ROLE else _ANY
        # Its heartbeat too: an aggregator sends its model to whoever it hears.
        publish |= {topics.up(job, cell, _ANY, node), topics.state(node, job)}
        if role == GATEWAY_ROLE:
            publish |= {
                topics.down(job, node, _ANY),
                topics.sync(job, node),
                topics.status(job, node),
                topics.members(job, node),
            }
            subscribe |= {topics.up(job, node, _ANY, _ANY), topics.state(_ANY, job, node)}
    if role == GATEWAY_ROLE:
        publish |= {topics.inbox(_ANY, node), topics.members(topics.NO_JOB, node)}
        subscribe.add(topics.files(_ANY, node))
    else:
        subscribe.add(topics.inbox(node, _ANY))
    return Rights(frozenset(publish), frozenset(subscribe))


def aggregator_rights() -> Rights:
    """Return what the cloud's aggregators may do."""
    cloud = topics.CLOUD_CELL
    status = topics.status(_ANY, cloud)
    publish = {topics.inbox(_ANY), topics.down(_ANY, cloud, _ANY), topics.sync(_ANY, cloud), status}
    subscribe = {topics.up(_ANY, cloud, _ANY, _ANY), topics.state(_ANY, _ANY, cloud), status}
    subscribe.add(topics.files(_ANY, cloud))
    bursts = {topics.burst(AGGREGATOR)}  # Only the cloud may test the broker's rates.
    return Rights(frozenset(publish | bursts), frozenset(subscribe | bursts))


class BrokerAccess(Protocol):
    """A broker that knows who may do what."""

    def reconcile(self, read: Callable[[], Mapping[str, Rights]]) -> int:
        """Make the broker's rules be exactly what ``read`` returns, by user; return how many
        differed. What ``apply`` says from the call of ``read`` on is newer, and stands.

        A user that is not among them is disconnected and loses all rights, before any other change.

        Raises:
            TransportError: the broker cannot be reached or refuses.
        """

    def apply(self, user: str, read: Callable[[], Rights | None]) -> None:
        """Bring one user's rules up to date with what ``read`` returns when its turn comes; None:
        disconnect it and take all rights, ahead of whatever else waits.

        Raises:
            TransportError: the broker cannot be reached or refuses.
        """
