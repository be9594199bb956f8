"""The check of depots. An outage alone is normal, and raises nothing."""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta

from hetertrain_cloud.control.alerts.catalogue import Alert, raised
from hetertrain_cloud.schemas.depots import DepotShown
from hetertrain_cloud.text import depot_text

CONFIRMING = timedelta(minutes=1)
"""A connected depot may take this long to confirm an order."""
REPAIR = "Repair that at the depot, whose log has details. It reports the end of a problem itself."
UNTIL_HEARD = (
    "Let the depot reach the cloud, and keep those vehicles away from it until it has confirmed "
    "the order."
)


def check(depots: Sequence[DepotShown], now: datetime) -> Iterator[Alert]:
    """Yield one alert for each depot that has a problem, or lacks an order for its vehicles."""
    for depot in depots:
        since = min((order.at for order in depot_text.pressing(depot)), default=None)
        is_late = since is not None and (not depot.is_connected or now - since > CONFIRMING)
        if depot.problem or is_late:
            text = f"The depot {depot_text.trouble(depot)}."
            advice = " ".join([REPAIR] * bool(depot.problem) + [UNTIL_HEARD] * (since is not None))
            yield raised("depot_needs_attention", text, name=depot.name, since=since, advice=advice)
