"""Access rights as RabbitMQ's definitions, for an operator to import.

RabbitMQ matches a regular expression against the routing key, in which dots separate the levels and
``*`` stands for ``+``. Its ``{username}`` cannot serve: it expands a dot in a name to a separator.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any

from hetertrain_cloud.control.broker.access import Rights
from hetertrain_core.protocol import topics
from hetertrain_core.transport.dialect import RABBITMQ

VIRTUAL_HOST, EXCHANGE = "/", "amq.topic"
"""The defaults of ``mqtt.vhost`` and ``mqtt.exchange``."""
_LEVEL = r"[\w~-]+"
_FILTER_LEVEL = r"([\w~-]+|\*)"
"""Never ``#``, which would match any number of levels."""
_SESSIONS = "^mqtt-subscription-"


def definitions(users: Mapping[str, Rights]) -> dict[str, Any]:
    """Return users that log in by certificate alone, with their permissions."""
    where = {"vhost": VIRTUAL_HOST}
    used = f"{_SESSIONS}|^{re.escape(EXCHANGE)}$"
    return {
        "vhosts": [{"name": VIRTUAL_HOST}],
        "users": [{"name": name, "password_hash": "", "tags": []} for name in users],
        "permissions": [
            {"user": name, **where, "configure": _SESSIONS, "write": used, "read": used}
            for name in users
        ],
        "topic_permissions": [
            {
                "user": name,
                **where,
                "exchange": EXCHANGE,
                "write": _pattern(rights.publish, _LEVEL),
                "read": _pattern(rights.subscribe.union(*rights.shared.values()), _FILTER_LEVEL),
            }
            for name, rights in users.items()
        ],
    }


def _pattern(filters: Iterable[str], any_level: str) -> str:
    # The other characters of names have no meaning in a regular expression.
    keys = (
        r"\.".join(
            any_level if level == topics.ANY else level
            for level in RABBITMQ.to_broker(each).split("/")
        )
        for each in sorted(filters)
    )
    return f"^({'|'.join(keys)})$"
