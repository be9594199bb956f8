"""A node finds a broker that has moved: real settings, files and connection, in virtual time."""

import json
import random
from collections import Counter
from functools import partial
from types import SimpleNamespace

import httpx2
import pytest

from hetertrain._cli.doctor.checks_link import check_advertised
from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.base.config import load
from hetertrain_core.base.errors import LinkError, SettingsError, StoreError
from hetertrain_core.identity import broker_search
from hetertrain_core.identity.enrolment import note_advertised, write_enrolment
from hetertrain_core.identity.known_brokers import CA_CHARACTERS_MAX, BrokerAddress
from hetertrain_core.identity.security import load_or_make_key, utc_now
from hetertrain_core.link.service import ConnectionSettings
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.search import ConnectFailure
from hetertrain_edge.service import GatewaySettings
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.nodes.enrolment import verified

HOUR, URL = 3600.0, "https://127.0.0.1:9"
NEW = {"host": "new", "port": 443, "is_tls": True, "websocket_path": None}


class World:
    """A vehicle that was enrolled with the host ``broker``, its API and its brokers."""

    def __init__(self, folder, patch) -> None:
        self.folder, self.now, self.answer, self.asked = folder, 0.0, NEW, []
        self.up, self.refusing, self.tried = {"new": 0.0}, set(), Counter()
        self.file = write_enrolment(folder, URL, verified(), None).settings
        self.known = folder / "node.brokers.json"
        self.authority = Authority(folder / "ca", utc_now())
        (folder / "authority.crt").write_text(self.authority.pem)
        load_or_make_key(folder / "node.key")
        for module in (mqtt, broker_search):
            patch.setattr(module, "time", SimpleNamespace(monotonic=lambda: self.now))
        for module in ("transport.backoff", "identity.broker_search"):
            patch.setattr(f"hetertrain_core.{module}.random", random.Random(0))
        transport = httpx2.MockTransport(self._answer)
        patch.setattr(httpx2, "Client", partial(httpx2.Client, transport=transport))
        patch.setattr(mqtt, "tls_context", lambda _: None)
        patch.setattr(mqtt, "RENEWED_POLL_SECONDS", HOUR)

    def _answer(self, _request):
        self.asked.append(self.now)
        status = 404 if "code" in self.answer else 200
        return httpx2.Response(status, stream=httpx2.ByteStream(json.dumps(self.answer).encode()))

    def settings(self, **flags):
        return load(VehicleSettings, flags, self.file).settings

    def drive(self, seconds=HOUR, *, may_ask=True, **flags):
        """Start an agent's connection; return the host that it reaches in time, if any."""
        settings, ends_at, reached = self.settings(**flags), self.now + seconds, []
        self.link = link = mqtt.Connection(settings.endpoint("car"), (), lambda _: None)
        link.search = settings.broker_search("car")
        link.search.may_ask = may_ask

        def connect(endpoint, *_):
            self.tried[host := endpoint.host] += 1
            if self.now < self.up.get(host, ends_at):
                raise LinkError("tcp", "away", "", is_refusal=host in self.refusing)
            link._become_ready()
            reached.append(host)

        def wait(pause):
            self.now += 0 if reached else pause + 1e-6
            return bool(reached) or self.now >= ends_at

        link.dialer.connect = connect
        link._stopping = SimpleNamespace(wait=wait, is_set=lambda: reached or self.now >= ends_at)
        link.run()
        return next(iter(reached), None)


@pytest.fixture
def world(tmp_path, monkeypatch):
    return World(tmp_path, monkeypatch)


@pytest.mark.parametrize("file", ["enrolled", "missing", "damaged"])
def test_a_moved_broker_is_found_once_and_remembered(world, file):
    if file != "enrolled":
        world.known.unlink()
    if file == "damaged":
        world.known.write_bytes(b"\0\xff")
    assert world.drive(30) == "new"
    assert world.link.bytes_down == broker_search.REQUEST_BYTES
    assert world.drive(0.1 if file == "enrolled" else 1) == "new"
    assert len(world.asked) == 1


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_an_outage_does_not_replace_an_address_that_may_be_the_owners(world, is_confirmed):
    enrolled = world.settings().known_brokers().advertised
    world.known.unlink()  # An earlier version has enrolled it.
    world.up = both = {"broker": 0.0, "new": 0.0}
    assert world.drive() == "broker"
    if is_confirmed:
        note_advertised(enrolled, world.folder / "node.crt")
    world.up = {"new": 0.0}
    assert world.drive() == "new"
    world.up = both
    assert world.drive() == ("new" if is_confirmed else "broker")


def test_a_renewals_address_needs_no_request(world):
    note_advertised(BrokerAddress(**NEW), world.folder / "node.crt")
    assert (world.drive(0.1), world.asked) == ("new", [])


def test_a_full_disk_does_not_keep_a_vehicle_from_following(world, monkeypatch):
    def fail(*_):
        raise StoreError("full")

    monkeypatch.setattr(broker_search, "rewrite", fail)
    assert world.drive(30) == "new"


@pytest.mark.parametrize("refusing", [set(), {"new"}])
def test_a_wrong_address_does_not_delay_the_return_of_the_old_broker(world, refusing):
    world.up, world.refusing = {"broker": 3 * HOUR}, refusing
    assert world.drive(3 * HOUR + 60) == "broker"
    assert len(world.asked) <= 12
    assert not refusing or world.tried["new"] <= 10


def test_a_vehicle_that_all_brokers_refuse_rests(world):
    world.up, world.refusing = {}, {"broker", "new"}
    assert world.drive(24 * HOUR) is None
    assert world.tried.total() < 40


@pytest.mark.parametrize("how", ["flag", "variable", "table", "edit", "gateway", "listens"])
def test_nobody_asks_against_the_owners_address_or_a_rule(world, how, monkeypatch):
    text, flags = world.file.read_text(), {"broker_host": "broker"} if how == "flag" else {}
    if how == "variable":
        monkeypatch.setenv("HETERTRAIN_BROKER_PORT", "1")
    if how == "gateway":  # An earlier version has enrolled it.
        world.known.unlink()
    more = {"table": 'broker_host = "own"\n', "gateway": 'cell = "edge-1"\n'}.get(how, "")
    world.file.write_text(text.replace('"broker"', '"own"') if how == "edit" else text + more)
    assert (world.drive(300, may_ask=how != "listens", **flags), world.asked) == (None, [])


def test_an_address_from_a_flag_does_not_outlast_the_flag(world):
    assert world.drive(broker_host="new") == "new"
    assert world.settings().endpoint("car").host == "broker"


@pytest.mark.parametrize(
    "wrong",
    [{"is_tls": False}, {"port": 0}, {"ca": "x"}, {"websocket_path": "/\r\nA: b"}, {"host": "a b"}],
)
def test_an_unsafe_or_malformed_address_is_not_tried(world, wrong):
    world.answer = NEW | wrong
    assert (world.drive(100), set(world.tried)) == (None, {"broker"})


def test_a_fleet_that_loses_its_broker_asks_spread_out(world):
    search, seconds = world.settings().broker_search("car"), Counter()
    for _ in range(300):
        search.connected(endpoint := search.choose())
        search.failed(ConnectFailure(endpoint, None, return_seconds=30.0))
        seconds[int(search._asks_at)] += 1
    assert min(seconds) >= 15
    assert max(seconds.values()) <= 10


def test_a_gateways_own_broker_stays_when_the_clouds_moves(world):
    world.drive()
    for flags, moves in (({}, True), ({"south_host": "own"}, False), ({"south_port": 1}, False)):
        edge = load(GatewaySettings, flags | {"node": "e", "job": "j"}, world.file).settings
        south = edge.south(edge.endpoint("e"), None)
        assert (south.host == "new", south.port == 443) == (moves, moves)


def test_a_delivered_ca_stays_apart_and_never_replaces_the_owners(world):
    other = Authority(world.folder / "other", utc_now())
    world.answer = NEW | {"ca": other.pem}
    world.drive()
    own = world.folder / "authority.crt"
    assert world.settings().endpoint("car").ca_pem == other.pem
    assert world.settings(broker_ca_file=str(own)).endpoint("car").ca_pem == world.authority.pem
    assert own.read_text() == world.authority.pem
    world.file.write_text(world.file.read_text().replace('tls_ca_file = "', 'tls_ca_file = "/own'))
    write_enrolment(world.folder, URL, verified(), None)
    assert world.settings().tls_ca_file.startswith("/own")


def test_the_clouds_files_take_effect_or_are_refused(world):
    file, key = world.folder / "both.pem", world.folder / "node.key"
    file.write_text(key.read_text() + world.authority.pem)
    cloud = CloudSettings(broker="external", broker_ca_file=str(file))
    own = ConnectionSettings(**cloud.credential("control") | {"tls_key_file": None})
    assert own.endpoint("control").ca_pem == world.authority.pem, "and never the key"
    (large := world.folder / "large.pem").write_text(world.authority.pem * 100)
    for wrong, words in (
        ({"broker_ca_file": str(key)}, "must hold certificates"),
        ({"broker_ca_file": str(large)}, "root CAs"),
        ({"broker_ca_file": str(file), "broker": "embedded"}, "no TLS"),
    ):
        with pytest.raises(SettingsError, match=words):
            CloudSettings(**{"broker": "external"} | wrong).check_broker_files()


@pytest.mark.parametrize("broker", ["embedded", "managed", "external"])
@pytest.mark.parametrize("ca", ["", "missing.crt"])
def test_a_cloud_ignores_the_files_of_a_node_that_shares_its_settings(
    world, monkeypatch, caplog, broker, ca
):
    monkeypatch.setenv("HETERTRAIN_TLS_CA_FILE", ca)
    cloud = load(CloudSettings, {"broker": broker}, world.file).settings
    cloud.check_broker_files()
    own = cloud.model_copy(update=cloud.credential("control") | {"tls_key_file": None})
    assert own.endpoint("control").ca_pem is None
    assert (own.endpoint("control").ca_file is None) == (broker == "embedded")
    assert "ignored tls_ca_file" in caplog.text


def retire(world, hosts):
    note_advertised(BrokerAddress(**NEW, retired_hosts=hosts), world.folder / "node.crt")


def test_a_retired_broker_is_not_tried_until_the_cloud_takes_that_back(world):
    world.answer = NEW | {"retired_hosts": ["BROKER."]}
    assert world.drive(30) == "new"
    world.up, world.tried = {"broker": 0.0}, Counter()
    assert (world.drive(300), set(world.tried)) == (None, {"new"})
    world.answer = NEW | {"retired_hosts": []}
    assert world.drive(30) == "broker"


def test_the_advertised_broker_is_never_retired(world):
    retire(world, ["broker", "new"])
    assert (world.drive(1), set(world.tried)) == ("new", {"new"})


@pytest.mark.parametrize("flags", [{}, {"broker_host": "broker"}])
def test_a_node_leaves_a_retired_broker_unless_its_owner_has_fixed_it(world, flags):
    world.up = {"broker": 0.0, "new": 0.0}
    assert world.drive(**flags) == "broker"
    assert not world.link.search.must_leave(world.link.endpoint)
    retire(world, ["broker"])
    world.now += broker_search.REREAD_SECONDS
    assert world.link.search.must_leave(world.link.endpoint) == (not flags)
    assert world.drive(**flags) == ("broker" if flags else "new")
    world.answer = NEW | {"retired_hosts": ["broker"]}
    assert ("has retired" in check_advertised(world.settings(**flags)).found) == bool(flags)


def test_the_cloud_sends_no_more_retired_hosts_than_nodes_accept(world, caplog):
    hosts = [f"{number:0253}" for number in range(40)]
    listed = ",".join([*hosts, "x" * 254, "new"])
    cloud = CloudSettings(retired_broker_hosts=listed, advertised_host="NEW")
    cloud.check_broker_files()
    assert "it is the advertised broker" in caplog.text
    assert caplog.text.count("only the last 32") == 10
    world.answer = NEW | {"retired_hosts": hosts}
    assert world.drive(30) is None
    ca = world.authority.pem * (CA_CHARACTERS_MAX // len(world.authority.pem))
    world.answer = NEW | {"retired_hosts": cloud.advertised_retired_hosts, "ca": ca}
    assert world.drive(30) == "new"
