"""Answers the renewals that arrive over the broker, from vehicles that cannot reach the API.

Whoever carries a request is trusted with nothing. The request passes the same checks as at the API,
and the answer contains only certificates, which are public.
"""

import threading
from itertools import islice

from cryptography import x509

from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.operations import admission
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_core.base.logging import get_logger
from hetertrain_core.identity.issued import to_pem
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.renewal import RenewalAnswer, RenewalRequest
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing

WAITING_MAX, WAITING_MAX_PER_SENDER = 4096, 256
"""Further requests are dropped, and their senders repeat them."""
ANSWERED_AT_ONCE = 16
"""Each answer takes a transaction, and the upkeep thread has other work."""


class RelayedRenewals:
    """The listener's thread calls ``hear``, and the leader's upkeep thread ``answer``."""

    def __init__(self, plane: ControlPlane) -> None:
        self._plane, self._log = plane, get_logger(part="control")
        self._lock = threading.Lock()
        self._waiting: dict[str, dict[str, RenewalRequest]] = {}
        """The requests by sender and vehicle. Senders take turns, so none can hold up another."""
        self._num_waiting = 0

    def hear(self, sender: str, request: RenewalRequest) -> None:
        """Queue a request that a gateway, or the vehicle itself, has published."""
        if self._plane.leadership.term is None:
            return
        with self._lock:
            own = self._waiting.get(sender, {})
            if len(own) < WAITING_MAX_PER_SENDER and self._num_waiting < WAITING_MAX:
                self._num_waiting += request.node not in own
                own[request.node], self._waiting[sender] = request, own

    def answer(self) -> tuple[Outgoing, ...]:
        """Renew for the next few requests, and return the answers for their senders."""
        return tuple(
            Outgoing(topics.inbox(sender), pack(self._renew(sender, request)))
            for sender, request in islice(iter(self._pop, None), ANSWERED_AT_ONCE)
        )

    def _pop(self) -> tuple[str, RenewalRequest] | None:
        with self._lock:
            if not self._waiting:
                return None
            own = self._waiting.pop(sender := next(iter(self._waiting)))
            request = own.pop(next(iter(own)))
            self._num_waiting -= 1
            if own:
                self._waiting[sender] = own
            return sender, request

    def _renew(self, sender: str, request: RenewalRequest) -> RenewalAnswer:
        try:
            renewed = admission.renew(self._plane, request.request)
        except ProblemError as error:
            self._log.warning("renewal_refused", node=request.node, via=sender, code=error.problem)
            return RenewalAnswer(node=request.node, refusal=error.problem)
        assert renewed.certificate is not None, "an active node has a certificate"
        # An operator's own CA file may also contain comments or further certificates.
        authority = to_pem(x509.load_pem_x509_certificate(renewed.authority.encode()))
        return RenewalAnswer(
            node=request.node, certificate=renewed.certificate, authority=authority
        )
