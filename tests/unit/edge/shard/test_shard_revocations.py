"""Whom a cell disconnects, by the ACL files that the control plane renders for it."""

from hetertrain_cloud.control.broker.acl import FleetRights, shard_acl
from hetertrain_core.identity.acl_folder import ACL_FILE, AclFiles
from hetertrain_edge.shard.revocations import newly_locked_out, with_plugin_right


def files(*locked_out):
    fleet = FleetRights(
        labelled_jobs=("fuel",), members={"member": ("fuel",)}, locked_out=frozenset(locked_out)
    )
    acl = shard_acl(fleet, ())
    return AclFiles(acl=acl, revocations="", digest="", urgent_digest="", reload_seconds=0.0)


def test_a_cell_disconnects_each_revoked_node_once(tmp_path):
    (tmp_path / ACL_FILE).write_text(with_plugin_right(files("earlier"), "cell-0").acl)

    assert newly_locked_out(tmp_path, files("earlier", "car.1", "car-2")) == ("car-2", "car.1")
    assert newly_locked_out(tmp_path, files("earlier")) == ()
