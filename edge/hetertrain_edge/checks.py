"""What a gateway's doctor looks at: the node itself, and the links to the cloud and to its cell."""

from hetertrain._cli.doctor.checks_link import link_check
from hetertrain._cli.doctor.checks_node import node_checks
from hetertrain._cli.doctor.run import DoctorCheck
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.transport.endpoint import Endpoint
from hetertrain_edge.service import GatewaySettings


def gateway_checks(settings: GatewaySettings) -> list[DoctorCheck]:
    """Return a gateway's checks; where its cell has a broker of its own, those of both links.

    Raises:
        SettingsError: settings do not go together.
    """
    state = settings.state()
    job, node = settings.job, settings.node
    uplink, downlink = Uplink(state, TIERS[state.tier]), Downlink(job, node)
    hears = (*uplink.subscriptions, uplink.will.topic)
    says = (*uplink.publications, topics.status(job, node))
    south_says: tuple[str, ...] = (
        topics.down(job, node, state.tier),
        topics.sync(job, node),
        topics.inbox(node) if settings.has_own_broker else topics.inbox(node, node),
    )
    if not settings.has_own_broker:
        hears, says = (*hears, *downlink.subscriptions), (*says, *south_says)
    else:
        says = (*says, topics.members(job, node))
    links = [link_check(lambda: settings.endpoint(node), hears, says)]
    if settings.has_own_broker and not settings.south_embedded:

        def south() -> Endpoint:
            return settings.south(settings.endpoint(node), None)

        south_says += (topics.order(job),)
        links.append(link_check(south, downlink.subscriptions, south_says, "south "))
    *checks, control = node_checks(settings, node, settings.state_directory / node)
    return [*checks, *links, control]
