"""Stores what vehicles reply. A report is durable before its receipt leaves."""

from collections.abc import Sequence

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.query_tables import Addressee, QueryRow
from hetertrain_cloud.control.db.tables import Node
from hetertrain_cloud.control.queries.rules import note_refusal
from hetertrain_core.base.errors import PrivacyError
from hetertrain_core.base.text import printable
from hetertrain_core.identity.security import public_digest
from hetertrain_core.privacy.plan import read_plan
from hetertrain_core.privacy.reports import Report
from hetertrain_core.protocol.exchanges.queries import Reply

REASON_CHARACTERS_MAX = 200


def store(change: Change, name: str, replies: Sequence[Reply]) -> list[Reply]:
    """Store replies to one question, whose signatures are verified. Return those whose vehicles
    need not be asked again; the others come from a key that is not the vehicle's any more.
    """
    transaction = change.transaction
    question = transaction.get(QueryRow, name, with_for_update=True)
    if question is None or question.state not in ("open", "closing"):
        return list(replies)
    if question.state == "closing":  # The batch is fixed, but the question may open again.
        return []
    assert question.plan is not None, "it is open"
    plan, settled = read_plan(question.plan), []
    for reply in replies:
        node = transaction.get(Node, reply.node)
        key = x509.load_der_x509_certificate(reply.certificate).public_key()
        assert isinstance(key, ec.EllipticCurvePublicKey), "it has verified the signature"
        if node is None or node.public_key != public_digest(key):
            continue
        settled.append(reply)
        addressee = transaction.get(Addressee, (name, reply.node))
        if addressee is None or addressee.report is not None:
            continue
        report = report_of(reply)
        if node.state != "active":
            note_refusal(transaction, question, reply.node, "it is no longer in the fleet")
        elif reply.refusal and not reply.report:
            reason = printable(reply.refusal)[:REASON_CHARACTERS_MAX]
            note_refusal(transaction, question, reply.node, reason)
        elif report is None or not report.fits(plan) or report.envelope.node != reply.node:
            note_refusal(transaction, question, reply.node, "its report is malformed")
        else:
            addressee.report = reply.report
            question.answered += 1
    return settled


def report_of(reply: Reply) -> Report | None:
    """Return a reply's report; None: it has no readable one."""
    try:
        return Report.decode(reply.report)
    except PrivacyError:
        return None
