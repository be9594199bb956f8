"""A part's state is closed to other users from its start, whatever the umask was."""

import os
import stat

import pytest

from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.server.supervisor import Supervisor
from hetertrain_core.storage.earlier_names import record_renaming
from hetertrain_edge.service import GatewayService, GatewaySettings
from tests.support.machine.modes import open_files
from tests.support.nodes.car import Car
from tests.support.nodes.virtual_agent import NODE, Data, Run

UMASKS = pytest.mark.parametrize("umask", [0o000, 0o002, 0o022])


def write(folder, *names):
    paths = [folder / name for name in names]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("")
    return sorted(paths)


def mode(path):
    return stat.S_IMODE(path.stat().st_mode)


@UMASKS
def test_a_cloud_closes_its_old_and_new_state_and_nothing_beside_it(tmp_path, umask):
    os.umask(umask)
    tmp_path.chmod(0o2775)  # As Kubernetes leaves a volume.
    write(tmp_path, "control/control.db", "jobs/ended/checkpoints/1", "managed-broker/acl")
    foreign = write(tmp_path, "notes.txt", "cache/mine", "broker/authority.crt")

    Supervisor(CloudSettings(state_directory=tmp_path))
    write(tmp_path, "key-holder/later")

    assert open_files(tmp_path) == foreign
    assert mode(tmp_path) == 0o2775


def test_a_linked_folder_keeps_its_mode_and_the_state_in_it_is_closed(tmp_path):
    os.umask(0o022)
    write(disk := tmp_path / "disk", "ended/state.db")
    (state := tmp_path / "state").mkdir()
    (state / "jobs").symlink_to(disk)

    Supervisor(CloudSettings(state_directory=state))

    assert (open_files(tmp_path), mode(disk)) == ([], 0o755)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder away")
def test_another_users_volume_keeps_its_mode(tmp_path):
    os.umask(0o002)
    write(volume := tmp_path / "control", "control.db")
    os.chown(volume, 60_001, 60_001)

    Supervisor(CloudSettings(state_directory=tmp_path))

    assert (open_files(tmp_path), mode(volume)) == ([], 0o775)


@UMASKS
def test_a_gateway_closes_its_state(tmp_path, umask):
    os.umask(umask)
    write(tmp_path, "gate/files/old")

    GatewayService(GatewaySettings(node="gate", job="fuel", state_directory=tmp_path))

    assert open_files(tmp_path) == []


def test_the_owners_file_in_a_gateways_folder_keeps_its_mode(tmp_path):
    os.umask(0o022)
    (notes,) = write(tmp_path, "gate/notes.txt")

    GatewayService(GatewaySettings(node="gate", job="fuel", state_directory=tmp_path))

    assert mode(notes) == 0o644


@UMASKS
def test_a_vehicle_leaves_open_only_the_releases_and_what_is_not_its_own(tmp_path, umask):
    os.umask(umask)
    run, own, earlier = Run(tmp_path, Data()), tmp_path / NODE, tmp_path / "earlier"
    write(own, "jobs/old/state.db", "scratch/log", "releases/old/state.json")
    write(earlier, "jobs/old/state.db")
    record_renaming(earlier, own)
    shared = write(own, "data/trips.csv", "signals.json", "releases/old/reports")
    before = mode(own)

    run.live(30)

    assert [each for each in open_files(own) if each.name != ".signals.json"] == shared
    assert (open_files(earlier), mode(own)) == ([], before)


@pytest.mark.parametrize(("before", "after"), [(None, 0o755), (0o750, 0o750)])
def test_the_releases_folder_is_open_unless_its_owner_has_made_it(tmp_path, before, after):
    os.umask(0)
    (tmp_path / "car").mkdir()
    if before:
        (tmp_path / "car" / "releases").mkdir(before)
    os.umask(0o077)

    (car := Car(tmp_path)).releases._open("slope")

    assert mode(car.folder.parent) == after
