"""Where a broker departs from MQTT, as far as a connection has to adapt to it.

RabbitMQ routes by AMQP keys, whose levels are separated by dots: ``car.2`` in a topic arrives as
``car/2``, and matches no ``+``. There, a dot in one of our topics travels as a tilde. No name
contains a tilde, so the mapping is one-to-one and no node can pass for another. Everywhere else
topics are left alone, since released nodes and brokers' access rules spell names with dots.

All clients of a broker must agree, also those that may not publish a probe to themselves. So they
go by the broker's CONNACK. ``hetertrain broker check`` tests the outcome.
"""

from dataclasses import dataclass

from hetertrain_core.protocol import topics

ESCAPED_DOT = "~"
_OURS = f"{topics.ROOT}/"


@dataclass(frozen=True, slots=True, kw_only=True)
class Dialect:
    """How one kind of broker behaves; the default is the standard."""

    escapes_dots: bool = False
    retains_under_wildcards: bool = True
    """A subscription with a wildcard gets the retained messages that match."""
    stops_at_refusal: bool = False
    """After a refused filter of a SUBSCRIBE, it may refuse the remaining ones unexamined."""
    unsubscribes_first: bool = False
    """A session must give up its subscriptions before it ends. RabbitMQ stops a session's queue
    before it stops routing to it, and fails whoever publishes in between with reason code 0x83.
    """

    def to_broker(self, topic: str) -> str:
        """Return a topic or filter as the broker is given it."""
        is_escaped = self.escapes_dots and topic.startswith(_OURS)
        return topic.replace(".", ESCAPED_DOT) if is_escaped else topic

    def from_broker(self, topic: str) -> str:
        """Return the topic that the broker's spelling stands for."""
        is_escaped = self.escapes_dots and topic.startswith(_OURS)
        return topic.replace(ESCAPED_DOT, ".") if is_escaped else topic


STANDARD = Dialect()
RABBITMQ = Dialect(
    escapes_dots=True, retains_under_wildcards=False, stops_at_refusal=True, unsubscribes_first=True
)
_RABBITMQ_CONNACK = {
    "MaximumQoS": 1,
    "SharedSubscriptionAvailable": 0,
    "RetainAvailable": None,
    "ReceiveMaximum": None,
}
"""None: absent. No setting of RabbitMQ changes these, and Mosquitto has shared subscriptions."""


def dialect_of(connack: object) -> Dialect:
    """Recognise a broker by the properties of its CONNACK, given as attributes."""
    found = {name: getattr(connack, name, None) for name in _RABBITMQ_CONNACK}
    return RABBITMQ if found == _RABBITMQ_CONNACK else STANDARD
