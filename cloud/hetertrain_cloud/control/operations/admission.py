"""Gives a node its certificate, and tells it what it may do."""

from collections.abc import Callable

from sqlalchemy import select

from hetertrain_cloud.control.broker.access import node_rights
from hetertrain_cloud.control.db.problems import time_text
from hetertrain_cloud.control.db.tables import Job, Node
from hetertrain_cloud.control.jobs.jobs import jobs_of
from hetertrain_cloud.control.nodes import enrolment
from hetertrain_cloud.control.nodes.events import Event
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.schemas.enrolment_tokens import Enrolment


def enrol(
    plane: ControlPlane, claim: str, request: str, on_change: Callable[[], None]
) -> Enrolment:
    """Enrol a node with its certificate ``request``, and give it its rights at the broker.

    ``on_change`` is called once a change is committed, even if the broker then fails.

    Raises:
        ProblemError: as ``enrolment.enrol``; 503, the broker has not confirmed the rights.
    """
    with plane.change("enrolment") as change:
        enrolled = enrolment.enrol(change, plane.authority, claim, request)
    if enrolled.is_changed:
        on_change()
    # A repeated request may follow one whose rights did not reach the broker.
    needs_rights = enrolled.is_changed or enrolled.node.state == "active"
    problem = plane.update_access(enrolled.node) if needs_rights else None
    if problem is not None:
        raise problem
    return _enrolment(plane, enrolled.node)


def renew(plane: ControlPlane, request: str) -> Enrolment:
    """Renew a node's certificate if that is due, and note it among the node's events.

    Raises:
        ProblemError: as ``enrolment.renew``.
    """
    with plane.change("renewal") as change:
        node, is_changed = enrolment.renew(change, plane.authority, request)
    if is_changed:
        assert node.expires_at is not None, "it has a new certificate"
        text = f"its certificate is valid until {time_text(node.expires_at)}"
        plane.live.events.add(Event(node.name, "renewed", text, plane.live.clock()))
    return _enrolment(plane, node)


def _enrolment(plane: ControlPlane, node: Node) -> Enrolment:
    with plane.database.read() as transaction:
        jobs = jobs_of(node, list(transaction.scalars(select(Job))))
    rights = node_rights(node.name, node.role, jobs)
    return Enrolment.of(
        node,
        node=node.name,
        authority=plane.authority.pem,
        broker=plane.advertised,
        jobs=jobs,
        publish=sorted(rights.publish),
        subscribe=sorted(rights.subscribe),
    )
