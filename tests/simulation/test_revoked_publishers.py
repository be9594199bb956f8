"""A revocation travels from the operator's command through assignments to a vehicle."""

import base64
from dataclasses import replace

import httpx2
import pytest

from hetertrain._cli import main
from hetertrain_cloud.control.releases.rollout.assigned_releases import with_publishers
from hetertrain_cloud.operator.releases.publishers import Keys
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import RELEASES_MAX, Assignment, WantedJob
from hetertrain_core.releases.packages.packages import (
    archive,
    digest_of,
    name_publishers,
    public_bytes,
    publish,
)
from hetertrain_vehicle.releases.assignment import JobChoice
from hetertrain_vehicle.releases.stored_assignment import StoredAssignment
from hetertrain_vehicle.releases.trust import ANNOUNCED
from tests.support.cloud.control import code, control_plane
from tests.support.nodes.car import Car
from tests.support.nodes.publishers import ANNA, FLEET, LIST, STRANGER
from tests.support.nodes.releases import make_release, whole_number
from tests.support.simulation.years import Years

REVOKED = name_publishers(2, {}, FLEET)
FOREIGN = name_publishers(9, {}, STRANGER)
FORGED = pack(replace(unpack(REVOKED), number=9))


@pytest.fixture
def keys(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "operator"))
    monkeypatch.setenv("HETERTRAIN_CONTROL_URL", "https://testserver")
    monkeypatch.setenv("HETERTRAIN_TOKEN", "unknown")
    Keys.here().add("anna")
    return Keys.here()


def test_assignments_carry_the_list_from_the_first_revocation_on(tmp_path, monkeypatch, keys):
    cloud = Years(tmp_path, monkeypatch)
    monkeypatch.setattr(httpx2, "Client", lambda **_: cloud.bench.client(None))
    monkeypatch.setenv("HETERTRAIN_TOKEN", cloud.admin.headers["Authorization"].split()[1])
    cloud.bench.enrol(cloud.admin, "car")
    cloud.pass_days(0)
    before = cloud.retained[topics.jobs("car")].releases
    assert main(["publisher", "revoke", "anna"]) == main(["publisher", "announce"]) == 0
    cloud.bench.enrol(cloud.admin, "later")
    cloud.pass_days(0)
    for car in ("car", "later"):
        assert cloud.retained[topics.jobs(car)].releases == (*before, pack(keys.signed_list))


@pytest.mark.parametrize("why", ["log in first", "no network", "Not Found"])
def test_a_revocation_without_the_cloud_says_what_remains(monkeypatch, capsys, keys, why):
    def answer(*_):
        if why == "no network":
            raise httpx2.ConnectError(why)
        return httpx2.Response(404, json={"code": "path_unknown", "detail": "Not Found"})

    monkeypatch.setattr(httpx2.HTTPTransport, "handle_request", answer)
    if why == "log in first":
        monkeypatch.delenv("HETERTRAIN_TOKEN")
    assert (main(["publisher", "revoke", "anna"]), keys.names) == (0, [])
    said = capsys.readouterr().err
    assert why in said
    assert "hetertrain publisher announce" in said
    assert main(["publisher", "announce"]) != 0


def test_only_a_newer_list_or_an_admin_replaces_the_clouds_list(tmp_path):
    with control_plane(tmp_path) as bench:

        def put(frame, role="releaser"):
            body = {"publishers": base64.b64encode(frame).decode()}
            return bench.client(role).put("/api/v1/publishers", json=body)

        assert put(REVOKED, "viewer").status_code == 403
        assert put(LIST).status_code == put(REVOKED).status_code == 204
        assert code(put(LIST)) == "publishers_outdated"
        assert code(put(FORGED)) == code(put(b"x")) == "signature_invalid"
        assert code(put(FOREIGN)) == "fleet_key_differs"
        many = {f"{number:064}": public_bytes(ANNA) for number in range(100)}
        assert put(name_publishers(3, many, FLEET)).status_code == 204
        assert put(name_publishers(4, many | {"a": bytes(999)}, FLEET)).status_code == 422
        assert put(FOREIGN, "admin").status_code == 204


def offer(car, number, *lists):
    """Restart a vehicle, and offer it a release by Anna; return the one that it then uses."""
    car.settings.directory.mkdir(exist_ok=True)
    car.start()
    frames = (pack(make_release(car.store, number)[1]), *lists)
    order = Assignment(node="car", number=number, releases=frames)
    assert StoredAssignment(car.settings, silent_logger()).take(order)
    car.releases.take(order)
    car.look()
    return whole_number(car.folder)


@pytest.mark.parametrize("listed", [{}, {"anna": public_bytes(STRANGER)}])
def test_a_vehicle_keeps_its_model_but_never_installs_another_of_a_revoked_key(tmp_path, listed):
    car = Car(tmp_path)
    assert offer(car, 1) == 1
    assert offer(car, 2, name_publishers(2, listed, FLEET)) == 1
    assert offer(car, 3, LIST) == offer(car, 4, FOREIGN) == offer(car, 5) == 1


def test_a_list_counts_even_if_it_cannot_be_stored(tmp_path):
    car = Car(tmp_path)
    (car.settings.directory / ANNOUNCED).mkdir(parents=True)
    assert offer(car, 1) == offer(car, 2, REVOKED) == 1


@pytest.mark.parametrize(
    "frame",
    [
        name_publishers(2, {"anna": public_bytes(ANNA)}, FLEET),
        name_publishers(0, {}, FLEET),
        FOREIGN,
        FORGED,
        REVOKED[:-1],
    ],
    ids=["another is revoked", "she was added later", "foreign", "forged", "cut"],
)
def test_no_other_list_stops_a_publisher(tmp_path, frame):
    assert offer(Car(tmp_path), 1, frame) == 1


def test_a_revoked_publishers_package_stays_but_no_further_one_is_installed(tmp_path):
    settings = Car(tmp_path).settings.model_copy(update={"allow_weak_sandbox": True})
    settings.directory.mkdir(exist_ok=True)
    choice, source, file = (
        JobChoice(settings, silent_logger()),
        tmp_path / "task.py",
        tmp_path / "file",
    )
    for number in (1, 3):
        source.write_text(f"A = {number}")
        file.write_bytes(publish(archive(source), "anna", ANNA, LIST))
        jobs = (WantedJob(job="job", task="task:A", package=digest_of(file.read_bytes())),)
        choice.take(Assignment(node="car", number=number, jobs=jobs))
        choice.install(file)
        if number == 1:
            choice.take(Assignment(node="car", number=2, jobs=jobs, releases=(REVOKED,)))
            choice.install(file)  # As in a repair.
            assert (choice.job, choice.lacks) == (*jobs, "")
    assert "anna has been revoked" in choice.refused["job"]


def test_the_list_displaces_no_offer(tmp_path):
    offers = (pack(make_release(tmp_path, 1)[1]),) * RELEASES_MAX
    assert with_publishers(offers[1:], b"") == offers[1:]
    assert with_publishers(offers[1:], REVOKED) == (*offers[1:], REVOKED)
    assert with_publishers(offers, REVOKED) == offers
