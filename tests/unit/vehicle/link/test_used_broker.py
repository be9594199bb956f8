"""The doctor tests the broker that the agent uses, whatever has chosen it."""

from __future__ import annotations

from datetime import timedelta

import pytest

from hetertrain._cli.doctor import checks_link
from hetertrain._cli.doctor.run import CheckStatus, examine
from hetertrain._data.live.table import SignalsHeard
from hetertrain_cloud.control.access.pki.authority import Authority, write_own
from hetertrain_core.base import config
from hetertrain_core.identity.enrolment import write_enrolment
from hetertrain_core.identity.issued import VerifiedEnrolment
from hetertrain_core.identity.known_brokers import BrokerAddress, KnownBrokers, brokers_file
from hetertrain_core.identity.security import Signer, load_or_make_key, utc_now
from hetertrain_core.identity.signing import signed
from hetertrain_core.protocol.exchanges.shards import CellAddress, CellList
from hetertrain_core.protocol.frames import pack
from hetertrain_core.transport import mqtt
from hetertrain_vehicle.commands import checks
from hetertrain_vehicle.link import listed_shards
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.nodes.enrolment import answer
from tests.support.nodes.virtual_agent import JOB, NODE, Data, Run
from tests.support.servers.ports import reserve_port

DEPOT = "depot-1=depot.example:1"


class Car(Run):
    """An enrolled vehicle whose agent runs in virtual time. Nobody listens at its API."""

    def __init__(self, directory, monkeypatch):
        super().__init__(directory, Data())
        self.choice, self.folder, self.monkeypatch = None, directory / "enrolled", monkeypatch
        self.authority = Authority(directory / "authority", utc_now())
        key = load_or_make_key(self.folder / "node.key").public_key()
        issued = self.authority.issue_node(NODE, "vehicle", key, utc_now(), timedelta(days=30))
        given = {"node": NODE, "authority": self.authority.pem, "certificate": issued.pem}
        url = f"https://127.0.0.1:{reserve_port()}"
        write_enrolment(self.folder, url, VerifiedEnrolment(**answer() | given), JOB)

    def load(self, **flags):
        file = self.folder / "hetertrain.toml"
        return config.load(VehicleSettings, {"task": "task:A", **flags}, file).settings

    def check(self, layer, **flags):
        found = checks.vehicle_checks(self.load(**flags))
        return next(each for each in found if layer in each.layers)

    def tested(self, **flags):
        """Return the host that the doctor connects to, and the cell in which it tests rights."""

        def note(endpoint, _hears, says):
            return endpoint.host, says[-1].rpartition("/")[2]

        self.monkeypatch.setattr(checks_link, "check_link", note)
        return self.check("mqtt", **flags).run()

    def beside_agent(self, ask, **flags):
        """Return the result of ``ask`` while an agent with these flags runs."""
        found, self.settings = [], self.load(**flags)
        self.after(9, lambda: found.append(ask()))
        self.live(10)
        return found[0]

    def publish(self, outgoing):
        pass


@pytest.fixture
def car(tmp_path, monkeypatch):
    return Car(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("flags", "used"),
    [
        ({"depot": DEPOT}, ("depot.example", f"depot-1_{JOB}")),
        ({"cell": "edge-1", "broker_host": "edge.example"}, ("edge.example", "edge-1")),
        ({"cell": "a", "cells": {"a": "a.example:1"}}, ("a.example", "a")),
    ],
)
def test_the_agents_flags_count_while_it_runs(car, flags, used):
    assert car.beside_agent(car.tested, **flags) == used
    assert car.tested() == ("broker", "cloud")
    assert car.tested(**flags) == used


def test_the_doctor_follows_an_agent_that_roams(car):
    flags = {"cell": "a", "cells": {"a": "a.example:1", "b": "b.example:1"}}
    car.put(SignalsHeard({"cell": "b"}, is_whole=True), 3)
    assert car.beside_agent(lambda: car.tested(**flags), **flags) == ("b.example", "b")


def test_the_doctor_tests_the_vehicles_shard(car, tmp_path):
    write_own(car.authority, tmp_path, utc_now())
    cells = CellList(number=1, cells=(CellAddress(name="s", host="s.example", port=1, epoch=1),))
    sign = Signer(tmp_path / "control.key", tmp_path / "control.crt").sign
    (directory := car.load().directory).mkdir(parents=True)
    (directory / listed_shards.FILE.name).write_bytes(pack(signed(cells, "", "", sign)))
    assert car.tested() == ("s.example", f"s_{JOB}")
    assert car.beside_agent(car.tested) == ("s.example", f"s_{JOB}")


def test_the_doctor_follows_a_broker_that_has_moved(car):
    def move():
        file = brokers_file(car.folder / "node.crt")
        moved = BrokerAddress(host="moved.example", port=1, is_tls=True, websocket_path=None)
        file.write_text(KnownBrokers.read(file).told(moved).model_dump_json())
        car.after(1, lambda: car._deliver(mqtt.Connected()))

    car.after(3, move)
    assert car.beside_agent(car.tested) == car.tested() == ("moved.example", "cloud")


def test_the_doctors_own_flag_selects_another_broker(car):
    assert car.beside_agent(lambda: car.tested(broker_host="other")) == ("other", "cloud")


def test_a_depots_vehicle_does_not_fail_for_lack_of_a_route_to_the_api(car):
    def status():
        return examine([car.check("control")])["control"].status

    assert (status(), car.beside_agent(status, depot=DEPOT)) == (
        CheckStatus.FAILED,
        CheckStatus.WARNING,
    )
