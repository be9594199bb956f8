"""Tries each of ``broker_properties`` on a broker, with the client that the parts use.

A fleet's credential suffices and a running fleet is not disturbed: client ids are new, and messages
go to the credential's own probe or status topic, with a cell or job that cannot exist.
"""

import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from hetertrain._cli.broker_check.broker_properties import (
    LOAD_PROPERTIES,
    PROPERTIES,
    PropertyOutcome,
    PropertyResult,
)
from hetertrain._cli.broker_check.load_check import BurstTest, LoadCheck
from hetertrain._cli.broker_check.stepwise_client import StepwiseClient
from hetertrain_core.base.errors import LinkError
from hetertrain_core.identity.signing import CLOUD_SIGNER
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.transfer import FRAME_BYTES_MAX
from hetertrain_core.transport import mqtt

PACKET_BYTES = max(tier.chunk_bytes for tier in TIERS.values()) + FRAME_BYTES_MAX
"""The largest packet that a part sends."""
PACKET_BYTES_MIN = 16 << 10
"""Chunks shrink to an announced limit, but orders and heartbeats are never split."""
CLIENT_ID_CHARACTERS = 110
"""Of the longest that a part uses."""
NUM_WAITS = 6
"""One answer may take this part of the whole time."""
DELETION_PAUSES_SECONDS = (0.0, 0.25, 1.0, 2.0)
"""Before each attempt. RabbitMQ fails a publish while it removes the queue of a closed session."""
SHOWN_BY_CLOSING = frozenset({"mqtt5", "large_frames", "retained", "wills"})
"""A broker that lacks one of these ends the connection on which it is used."""
TIME_IS_UP = PropertyResult(PropertyOutcome.UNTESTED, "the time is up: raise --timeout-seconds")
Results = dict[str, PropertyResult]


def _judged(found: str, otherwise: str, *, holds: bool) -> PropertyResult:
    return (
        PropertyResult(PropertyOutcome.PRESENT, found)
        if holds
        else PropertyResult(PropertyOutcome.LACKING, otherwise)
    )


class BrokerCheck:
    """One examination of one broker."""

    def __init__(
        self, endpoint: mqtt.Endpoint, user: str, cell: str | None, seconds: float
    ) -> None:
        """Use the topics that ``user``, a node or the aggregator, has; with a ``cell``: at a
        broker whose rules admit that cell's topics only.

        ``seconds`` bounds the trials; disconnecting and deleting the retained message come on top.
        """
        self._endpoint = endpoint
        self._user, self._cell = user, cell
        self._mark = f"{topics.CHECK_PREFIX}{secrets.token_hex(8)}"
        self._topic, self._filter = self._topic_of(self._mark), self._topic_of(topics.ANY)
        self._wait_seconds, self._ends_at = seconds / NUM_WAITS, time.monotonic() + seconds
        self._has_retained = False
        self.packet_bytes_max: int | None = None
        """The Maximum Packet Size that the broker announced during ``run``, if any."""

    @property
    def rights(self) -> str:
        """What the credential must be allowed."""
        return f"publish on and subscribe to {self._filter}"

    def run(self, on_progress: Callable[[str], None] = lambda _name: None) -> Results:
        """Return a result for every property; ``on_progress`` is told which is tried next."""
        steps: dict[str, Callable[[], Results]] = {
            "mqtt5": self._connect,
            "no_anonymous": self._anonymous,
            "qos1": self._deliver,
            "wildcards": self._wildcards,
            "dots": self._dots,
            "large_frames": self._large_frames,
            "retained": self._retained,
            "takeover": self._takeover,
            "wills": self._will,
            "access_rules": self._publish_refusal,
            "subscribe_refusal": self._subscribe_refusal,
        }
        results: Results = {}
        obstacle = "an earlier test failed"
        try:
            for name, step in steps.items():
                on_progress(name)
                results |= self._attempt(name, step)
                if time.monotonic() >= self._ends_at:
                    obstacle = results[name].found
                    break
                if (
                    name in ("mqtt5", "qos1")
                    and results[name].outcome is not PropertyOutcome.PRESENT
                ):
                    obstacle = f"requires {name}"
                    break
        finally:
            if self._has_retained:
                ends_at, self._ends_at = self._ends_at, time.monotonic() + 2 * self._wait_seconds
                results |= self._delete_retained()
                self._ends_at = ends_at
        return {
            name: results.get(name, PropertyResult(PropertyOutcome.UNTESTED, obstacle))
            for name in PROPERTIES
        }

    def run_load(
        self,
        features: Results,
        trials: dict[str, BurstTest],
        on_progress: Callable[[str], None] = lambda _name: None,
    ) -> Results:
        """Send the bursts of ``trials``, and return a result for each of ``LOAD_PROPERTIES``.

        ``features`` is the result of ``run``. A burst that could show nothing is not sent.
        """
        check, known = LoadCheck(self._client, self._user, self._ends_at), dict(features)
        for name, trial in trials.items():
            required = "receive_rate" if trial.pauses else "large_frames"
            if known[required].outcome is not PropertyOutcome.PRESENT:
                known[name] = PropertyResult(PropertyOutcome.UNTESTED, f"requires {required}")
            elif name != "send_rate" and known["send_rate"].outcome is PropertyOutcome.LACKING:
                # The limit on this burst's senders would look like one on its receiver.
                known[name] = PropertyResult(PropertyOutcome.UNTESTED, "requires send_rate")
            elif time.monotonic() + trial.load.seconds >= self._ends_at:
                known[name] = TIME_IS_UP
            else:
                on_progress(name)
                result = check.run(trial)
                known[name] = result if time.monotonic() < self._ends_at else TIME_IS_UP
        return {name: known[name] for name in LOAD_PROPERTIES}

    def _attempt(self, name: str, step: Callable[[], Results]) -> Results:
        try:
            results = step()
        except LinkError as error:
            # A missing right says nothing of what the broker can do, nor does a broken link.
            is_shown = name in SHOWN_BY_CLOSING and error.layer == "mqtt" and not error.is_refusal
            outcome = PropertyOutcome.LACKING if is_shown else PropertyOutcome.UNTESTED
            may_be_right = error.layer == "acl" or name == "qos1"
            advice = f"the check must {self.rights}" if may_be_right else error.advice
            results = {name: PropertyResult(outcome, f"{error.reason}; {advice}")}
        if time.monotonic() >= self._ends_at:  # A wait that was cut short proves nothing.
            return {name: TIME_IS_UP}
        return results

    def _topic_of(self, level: str) -> str:
        if self._user == CLOUD_SIGNER:
            return topics.status(level, self._cell or topics.CLOUD_CELL)
        if self._cell is None:
            return topics.probe(self._user, level)
        return topics.state(self._user, level, self._cell)

    def _new_endpoint(self) -> mqtt.Endpoint:
        client_id = f"{self._user}-check-{secrets.token_hex(CLIENT_ID_CHARACTERS)}"
        return replace(self._endpoint, client_id=client_id[:CLIENT_ID_CHARACTERS])

    def _client(
        self, *hears: str, endpoint: mqtt.Endpoint | None = None, will: Outgoing | None = None
    ) -> StepwiseClient:
        def wait_seconds() -> float:
            return min(self._wait_seconds, self._ends_at - time.monotonic())

        return StepwiseClient(endpoint or self._new_endpoint(), hears, wait_seconds, will)

    def _echo(self, client: StepwiseClient, topic: str = "", num_bytes: int = 16) -> bool:
        """Tell whether a message to ourselves arrives unchanged."""
        topic, frame = topic or self._topic, secrets.token_bytes(num_bytes)
        client.send(topic, frame)
        heard = client.hear(frame)
        return heard is not None and heard.topic == topic

    def _drain(self, client: StepwiseClient) -> None:
        """Return when all has arrived that the broker had for a client; a later message tells."""
        if not self._echo(client):
            raise LinkError("tcp", "a test message did not arrive", "try again")

    def _connect(self) -> Results:
        with self._client() as client:
            self.packet_bytes_max = client.connection.packet_bytes_max
            is_tls = self._endpoint.ca_file is not None
        found = f"connected with a client id of {CLIENT_ID_CHARACTERS} characters"
        return {
            "mqtt5": PropertyResult(PropertyOutcome.PRESENT, found),
            "tls": _judged("its certificate is valid", "this port has no TLS", holds=is_tls),
        }

    def _anonymous(self) -> Results:
        nobody = replace(
            self._new_endpoint(), username=None, password=None, certificate_file=None, key_file=None
        )
        try:
            with self._client(endpoint=nobody):
                return {
                    "no_anonymous": PropertyResult(
                        PropertyOutcome.LACKING, "connected without a credential"
                    )
                }
        except LinkError as error:
            if error.layer not in ("mqtt", "tls"):
                raise
            return {"no_anonymous": PropertyResult(PropertyOutcome.PRESENT, error.reason)}

    def _deliver(self) -> Results:
        with self._client(self._topic) as client:
            if not client.connection.has_qos1:
                return {
                    "qos1": PropertyResult(
                        PropertyOutcome.LACKING, "it announces a Maximum QoS of 0"
                    )
                }
            if not self._echo(client):  # Some brokers check the right to read on delivery.
                raise LinkError("acl", "acknowledged, but not delivered", "")
        return {"qos1": PropertyResult(PropertyOutcome.PRESENT, "acknowledged and delivered")}

    def _wildcards(self) -> Results:
        with self._client(self._filter) as client:
            holds = self._echo(client)
        return {"wildcards": _judged("+ matches a level", "+ matched nothing", holds=holds)}

    def _dots(self) -> Results:
        with self._client(self._filter) as client:
            holds = self._echo(client, self._topic_of(f"{self._mark}.2"))
            is_escaped = client.connection.dialect.escapes_dots
        found = "sent as ~, since this is RabbitMQ" if is_escaped else "a level keeps its dots"
        return {"dots": _judged(found, "a level with a dot did not arrive as such", holds=holds)}

    def _large_frames(self) -> Results:
        with self._client(self._topic) as client:
            size = min(client.connection.packet_bytes_max or PACKET_BYTES, PACKET_BYTES)
            if size < PACKET_BYTES_MIN:
                found = f"its limit is {size:,} bytes, and assignments need {PACKET_BYTES_MIN:,}"
                return {"large_frames": PropertyResult(PropertyOutcome.LACKING, found)}
            holds = self._echo(client, num_bytes=size - len(self._topic) - mqtt.PACKET_HEAD_BYTES)
        shrunk = (
            ", its announced limit: chunks shrink to fit, but assignments cannot"
            if size < PACKET_BYTES
            else ""
        )
        found = f"delivered a packet of {size:,} bytes{shrunk}"
        return {"large_frames": _judged(found, f"{size:,} bytes did not arrive", holds=holds)}

    def _retained(self) -> Results:
        frame, results = secrets.token_bytes(16), {}
        with self._client() as publisher:
            self._has_retained = True
            publisher.send(self._topic, frame, retain=True)
        for name, heard in (("retained", self._topic), ("retained_wildcards", self._filter)):
            with self._client(heard) as client:
                self._drain(client)
            holds = (kept := client.has(frame)) is not None and kept.is_retained
            results[name] = _judged(
                "a later subscriber got it", "a later subscriber got nothing", holds=holds
            )
        return results

    def _takeover(self) -> Results:
        shared = self._new_endpoint()
        with self._client(endpoint=shared) as older, self._client(endpoint=shared):
            end = older.wait(lambda event: isinstance(event, mqtt.Disconnected))
            older.connection.abort()
        if not isinstance(end, mqtt.Disconnected):
            return {
                "takeover": PropertyResult(
                    PropertyOutcome.LACKING, "two connections share a client id"
                )
            }
        return {
            "takeover": PropertyResult(
                PropertyOutcome.PRESENT, "the older connection of a client id is closed"
            ),
            "takeover_reason": _judged(
                "the closed client gets the reason",
                f"the closed client gets: {end.reason}",
                holds=end.is_final,
            ),
        }

    def _will(self) -> Results:
        will = Outgoing(self._topic, secrets.token_bytes(16), retain=True)
        with self._client(self._topic) as watcher:
            with self._client(will=will) as dying:
                self._has_retained = True
                dying.connection.abort()
            holds = watcher.hear(will.frame) is not None
        return {
            "wills": _judged("published when a socket closed", "no last will arrived", holds=holds)
        }

    def _publish_refusal(self) -> Results:
        """Publish as a node that cannot exist. A closing counts once it has been repeated."""
        with self._client() as client:
            foreign = topics.probe(self._mark, self._cell or topics.CLOUD_CELL)
            client.connection.publish((Outgoing(foreign, b"", token=1),))
            answer = client.wait(_is_answer)
            client.connection.abort()
        match answer:
            case mqtt.Delivered():
                return {
                    "access_rules": PropertyResult(
                        PropertyOutcome.LACKING, "it accepted a publish as another node"
                    ),
                    "publish_refusal": PropertyResult(
                        PropertyOutcome.UNTESTED, "nothing was refused"
                    ),
                }
            case mqtt.Denied(_, reason, is_fault=False):
                refusal = PropertyResult(PropertyOutcome.PRESENT, f"answered with: {reason}")
            case mqtt.Disconnected(error=LinkError(layer="acl")):
                refusal = PropertyResult(PropertyOutcome.LACKING, "it closes the connection")
            case _:
                raise LinkError("tcp", "a publish as another node got no answer", "try again")
        rules = PropertyResult(PropertyOutcome.PRESENT, "it refused a publish as another node")
        return {"access_rules": rules, "publish_refusal": refusal}

    def _subscribe_refusal(self) -> Results:
        """Subscribe to the inbox of a node that cannot exist, and see what still works."""
        with self._client(self._topic) as client:
            client.connection.resubscribe((self._topic, topics.inbox(self._mark)))
            try:
                self._drain(client)
            except LinkError as error:
                if not error.is_refusal:
                    raise
            else:
                found = "nothing was refused: it has no rules, or applies them on delivery"
                return {"subscribe_refusal": PropertyResult(PropertyOutcome.UNTESTED, found)}
            # The message that was to drain it is still on its way, unless the broker closes.
            answer = client.wait(lambda e: isinstance(e, mqtt.Delivered | mqtt.Disconnected))
        if answer is None:
            raise LinkError("tcp", "no answer came after a refusal", "try again")
        holds = isinstance(answer, mqtt.Delivered)
        result = _judged("answered with a reason code", "it closes the connection", holds=holds)
        return {"subscribe_refusal": result}

    def _delete_retained(self) -> Results:
        left = f"delete the retained message on {self._topic}"
        result = PropertyResult(PropertyOutcome.UNTESTED, f"the broker did not confirm it: {left}")
        for pause_seconds in DELETION_PAUSES_SECONDS:
            time.sleep(pause_seconds)
            with suppress(LinkError):
                with self._client() as publisher:
                    publisher.send(self._topic, b"", retain=True)
                with self._client(self._topic) as client:
                    self._drain(client)
                is_gone = not any(each.is_retained and each.frame for each in client.received)
                result = _judged("nothing of this check is left", left, holds=is_gone)
            if result.outcome is PropertyOutcome.PRESENT or time.monotonic() >= self._ends_at:
                break
        return {"retained_deletion": result}


def _is_answer(event: mqtt.Event) -> bool:
    if isinstance(event, mqtt.Disconnected):
        return event.error is not None
    return isinstance(event, mqtt.Delivered | mqtt.Denied)
