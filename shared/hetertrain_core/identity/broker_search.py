"""Finds a broker that has moved: tries the known addresses in turn, and asks the API for another.

A connection calls it between its attempts, so a link that is closed is never used. An advertised
address only joins the candidates: the one that last worked stays until another has worked, or
until the cloud retires its host.
"""

import random
import time
from collections.abc import Callable
from math import inf
from pathlib import Path

from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.base.retry import retry_seconds
from hetertrain_core.identity.enrolment import is_of_tls
from hetertrain_core.identity.issued import verify_address
from hetertrain_core.identity.known_brokers import BrokerAddress, KnownBrokers, brokers_file
from hetertrain_core.identity.security import rewrite
from hetertrain_core.transport.backoff import seconds_max
from hetertrain_core.transport.endpoint import Endpoint
from hetertrain_core.transport.search import ConnectFailure, Searched

START_SECONDS = (2.0, 10.0)
"""When a node that has not been connected yet first asks. Vehicles start at different times."""
RESTART_SECONDS = 15.0
"""A broker that only restarts is back before anybody asks."""
SPREAD_SECONDS_MIN, SPREAD_RETURNS = 45.0, 4
"""A whole fleet loses its broker at once. It asks four times as slowly as it would reconnect."""
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 60.0, 3600.0
OFFLINE_SECONDS_MAX = 120.0
"""Between requests that reach nobody, and so cost next to nothing."""
REQUEST_BYTES = 5000
"""What a request counts in the budgets, with TCP and TLS, but without CA and retired hosts."""
ANSWER_BYTES_MAX = 32 << 10
REREAD_SECONDS = 10.0
"""How often a connected node reads what a renewal or a shard's check-in may have stored."""


class BrokerSearch:
    """One node's search. It outlives the node's connections, whose threads call it in turn."""

    def __init__(
        self,
        configured: Endpoint,
        url: str,
        file: Path | None = None,
        *,
        follows: Callable[[KnownBrokers], bool],
    ) -> None:
        """``follows`` tells whether the cloud chooses the address; otherwise, only the CA."""
        ca, certificate = configured.ca_file, configured.certificate_file
        assert ca and certificate, "only an enrolled node searches"  # noqa: PT018
        self.may_ask = True
        """False: the link is only for listening."""
        self._ca = Path(ca)
        self._configured, self._url, self._follows = configured, url, follows
        self._file = file or brokers_file(certificate)
        self._known = self._stored = KnownBrokers.read(self._file)
        self._is_following = follows(self._known)
        self._log = get_logger()
        self._was_connected = self._has_warned = False
        self._rereads_at = -inf
        self._reset()

    def _reset(self) -> None:
        self._tried_at: dict[Endpoint, float] = {}
        self._refusals: dict[Endpoint, tuple[int, float]] = {}
        """How often each broker has refused our credential, and when to try it again."""
        self._num_asked, self._asks_at = 0, inf

    def choose(self) -> Endpoint:
        """Return the broker whose turn it is."""
        now, candidates = time.monotonic(), self._candidates()
        if self._known.is_unconfirmed and not self._was_connected:
            candidates.sort(key=lambda each: BrokerAddress.of(each).place != self._known.enrolled)
        due = [each for each in candidates if now >= self._refusals.get(each, (0, -inf))[1]]
        chosen = min(due or candidates, key=lambda each: self._tried_at.get(each, -inf))
        self._tried_at = {e: at for e, at in self._tried_at.items() if e in candidates}
        self._tried_at[chosen] = now
        return chosen

    def connected(self, endpoint: Endpoint) -> None:
        """Remember a broker that works."""
        self._was_connected = True
        self._reset()
        self._refresh()
        address, own = BrokerAddress.of(endpoint), BrokerAddress.of(self._configured)
        known = self._known
        if self._is_following:
            if address.place != (known.working or own).place:
                self._log.warning("broker_moved", address=str(address))
            known = known.with_enrolled(own.place)
        else:  # An address from a flag must not outlast the flag.
            address = (known.working or address).model_copy(update={"ca": address.ca})
        if self._configured.ca_pem is not None:  # Nor must a CA.
            address = address.model_copy(update={"ca": known.advertised and known.advertised.ca})
        if self._is_following or known.working is not None:
            self._keep(known.model_copy(update={"working": address, "has_moved": False}))

    def must_leave(self, endpoint: Endpoint) -> bool:
        """Tell whether the connected broker has been retired. The owner's choice is only logged."""
        if (now := time.monotonic()) < self._rereads_at:
            return False
        self._rereads_at = now + REREAD_SECONDS
        self._refresh()
        is_retired = self._known.is_retired(endpoint.host)
        if is_retired and not self._has_warned:
            self._log.warning("broker_retired", host=endpoint.host, is_fixed=not self._is_following)
        self._has_warned = is_retired
        return is_retired and self._is_following

    def failed(self, failure: ConnectFailure) -> Searched:
        """Note an attempt that failed, and ask the API if that is due."""
        now, error, before = time.monotonic(), failure.error, self._candidates()
        count = self._refusals.get(failure.endpoint, (0, 0.0))[0] + 1
        others = set(before) - {failure.endpoint}
        self._refusals = {each: last for each, last in self._refusals.items() if each in others}
        if error is not None and error.is_refusal:
            self._refusals[failure.endpoint] = count, now + seconds_max(0, count) * _between(0.5, 1)
        spread = max(SPREAD_SECONDS_MIN, SPREAD_RETURNS * failure.return_seconds)
        if self._asks_at == inf:
            after_loss = (RESTART_SECONDS, RESTART_SECONDS + spread)
            self._asks_at = now + _between(*(after_loss if self._was_connected else START_SECONDS))
        lacks_ca = error is not None and error.layer == "tls" and self._configured.ca_pem is None
        is_due = self.may_ask and now >= self._asks_at and (self._is_following or lacks_ca)
        num_bytes = self._ask(spread) if is_due else 0
        after = set(self._candidates())
        return Searched(num_bytes, not after <= set(before), after <= self._refusals.keys())

    def _ask(self, spread_seconds: float) -> int:
        """Ask the API, and plan the next request; return about how many bytes it took."""
        self._num_asked += 1
        pause = retry_seconds(self._num_asked, PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX)
        num_bytes = REQUEST_BYTES
        try:
            address = fetch_address(self._url, self._ca)
        except (HetertrainError, OSError, ValueError) as error:
            if self._num_asked.bit_count() == 1:  # Ever less often: the log may be on flash.
                self._log.warning("broker_address_not_fetched", error=str(error))
            if _reached_nobody(error):
                num_bytes, pause = 0, min(pause, OFFLINE_SECONDS_MAX)
        else:
            num_bytes += len(address.ca or "") + sum(map(len, address.retired_hosts or ()))
            if (known := self._known.told(address)) != self._known:
                self._log.info("broker_advertised", address=str(address))
                self._keep(known)
        self._asks_at = time.monotonic() + max(pause, spread_seconds) * _between(0.5, 1)
        return num_bytes

    def _candidates(self) -> list[Endpoint]:
        self._refresh()
        return self._known.endpoints(self._configured, follows=self._is_following)

    def _refresh(self) -> None:
        """Take what a renewal or an enrolment has written meanwhile."""
        if (stored := KnownBrokers.read(self._file)) != self._stored:
            self._known = self._stored = stored
            self._is_following |= self._follows(stored)

    def _keep(self, known: KnownBrokers) -> None:
        self._known = known  # It serves until the next start, even if the disk is full.
        try:
            rewrite(self._file, known.model_dump_json())
        except HetertrainError as error:
            self._log.error("broker_address_not_kept", error=str(error))


def fetch_address(url: str, authority_file: Path) -> BrokerAddress:
    """Return the address that the API at ``url`` advertises.

    Raises:
        ControlError: nobody answers, or the request is refused.
        CredentialError: the answer is malformed.
        OSError: the authority cannot be read.
    """
    from hetertrain_core.identity.control import ControlClient  # A connected agent never loads it.

    with ControlClient(url, authority_pem=authority_file.read_text(encoding="ascii")) as client:
        return verify_address(client.request_as_node("/broker", None, ANSWER_BYTES_MAX))


def _reached_nobody(error: Exception) -> bool:
    """Tell whether there was no connection. A timeout does not count: the API may be overloaded."""
    import httpx2

    return isinstance(error.__cause__, httpx2.ConnectError) and not is_of_tls(error)


def _between(least: float, most: float) -> float:
    return random.uniform(least, most)  # noqa: S311  # spreads requests, guards nothing
