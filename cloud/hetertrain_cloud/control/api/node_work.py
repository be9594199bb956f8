"""What one node gives to jobs: its recordings, and its share in recent versions."""

from hetertrain_cloud.client import routes
from hetertrain_cloud.control.api.convention import Plane, Router, needs
from hetertrain_cloud.control.api.nodes import NodeName
from hetertrain_cloud.control.jobs import node_work
from hetertrain_cloud.schemas.nodes import (
    NodeContribution,
    NodeRecording,
)
from hetertrain_cloud.schemas.pages import Page

router = Router("nodes")


@router.serve(routes.list_node_recordings, needs("nodes:read", "jobs:read"))
def list_node_recordings(name: NodeName, plane: Plane) -> Page[NodeRecording]:
    """List a vehicle's recording status, for each job that asks it to record."""
    return Page(items=node_work.recordings(plane.database, plane.live, name), next_cursor=None)


@router.serve(routes.show_node_contribution, needs("nodes:read", "versions:read"))
def show_node_contribution(name: NodeName, plane: Plane) -> NodeContribution:
    """Show a node's share in each of the newest versions of its job."""
    return node_work.contribution(plane.stores, plane.live, name)
