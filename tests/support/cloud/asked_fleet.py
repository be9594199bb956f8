"""A control plane and vehicles that answer its questions, in one process."""

from __future__ import annotations

from dataclasses import replace

from hetertrain_cloud.control.access.pki.authority import CERTIFICATE_FILE, OWN_LIFETIME
from hetertrain_cloud.key_holder.holder import describe_ledger
from hetertrain_cloud.key_holder.key_holders import KeyHolders
from hetertrain_cloud.server.leader.asker import Asker
from hetertrain_core.identity.security import Signer, Verifier, load_or_make_key
from hetertrain_core.identity.signing import signed
from hetertrain_core.privacy.plan import read_plan
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.queries import Question, Reply
from hetertrain_core.protocol.frames import pack, unpack, unpack_as
from hetertrain_core.storage.ledger import LedgerFolder
from hetertrain_core.transport import mqtt
from hetertrain_edge.relay.cell_queries import CellQueries
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.cloud.control import enrol, say
from tests.support.cloud.queries import light_agent, vehicle

PATH = "/api/v1/questions"
ASKED = {"name": "q", "file": "trips.csv", "epsilon": 50, "rows_cap": 4, "bins": 4}
ASKED |= {"columns": [{"name": "metres", "low": 0, "high": 2000}]}
NUM_VEHICLES = 24


class Pipe:
    def __init__(self, take):
        self.take = take

    def publish(self, outgoing):
        for each in outgoing:
            self.take(each.topic, each.frame)


class Fleet:
    """A control plane's leader, and vehicles that are online until a test says otherwise."""

    def __init__(self, bench, monkeypatch):
        self.bench, self.plane, self.client = bench, bench.plane, bench.client()
        self.plane.key_holders = KeyHolders(None, bench.directory)
        self.plane.live.clock = lambda: bench.clock.now().timestamp()
        self.verifier = Verifier(bench.directory / "authority" / CERTIFICATE_FILE, bench.clock.now)
        monkeypatch.setattr(VehicleSettings, "verifier", lambda _: self.verifier.check)
        self.settings, self.agents, self.asked, self.behind = {}, {}, [], set()
        self.alter = lambda reply: reply
        names = [f"car-{number}" for number in range(NUM_VEHICLES)]
        for region, own in (("north", names[:21]), ("south", names[21:])):
            for node in enrol(bench, self.client, own, labels={"region": region}):
                self._install(node.name, node.certificate)
        self.online = set(self.agents)
        key = load_or_make_key(bench.directory / "control.key").public_key()
        issued = self.plane.authority.issue_node(
            "control", None, key, bench.clock.now(), OWN_LIFETIME
        )
        (bench.directory / "control.crt").write_text(issued.pem)
        self.gateway = CellQueries("edge-1", "fleet", Pipe(self.up), Pipe(self.deliver))
        self.restart()

    def _install(self, node, certificate):
        directory = self.bench.directory
        (directory / f"{node}.crt").write_text(certificate)
        self.settings[node] = vehicle(
            directory / "vehicles",
            node,
            "metres\n250\n750\n",
            tls_certificate_file=str(directory / f"{node}.crt"),
            tls_key_file=str(directory / "keys" / f"{node}.key"),
        )
        self.agents[node] = light_agent(self.settings[node])

    def restart(self):
        signer = Signer(self.bench.directory / "control.key", self.bench.directory / "control.crt")
        self.asker = Asker(self.plane, Pipe(self.down).publish, signer.sign, self.verifier.check)

    def down(self, topic, frame):
        if topic == topics.inbox("edge-1"):
            assert self.gateway.handle_north(mqtt.Received(topic, frame), 0.0)
        elif topic.split("/")[3] not in self.behind:
            self.deliver(topic, frame)

    def deliver(self, topic, frame):
        node = topic.split("/")[3]
        if isinstance(message := unpack(frame), Question):
            self.asked.append(node)
            self.plan = read_plan(message.plan)
        for sent in self.agents[node](frame):
            if (reply := self.alter(unpack_as(Reply, sent.frame))) is None:
                continue
            if node in self.behind:
                assert self.gateway.handle_south(mqtt.Received(sent.topic, pack(reply)), 0.0)
            else:
                self.up(sent.topic, pack(reply))

    def up(self, topic, frame):
        assert self.asker.hear(topic, unpack(frame))

    def ask(self, **changed):
        made = self.client.post(PATH, json=ASKED | changed)
        assert made.status_code == 201, made.text
        return made.json()

    def run(self, ticks=5, seconds=1.0):
        for _ in range(ticks):
            self.bench.clock.move(seconds=seconds)
            for node in self.online:
                say(self.bench, node, job="none")
            self.asker.tick()
        return self.client.get(f"{PATH}/q").json()

    def resigned(self, reply, **changed):
        return signed(replace(reply, **changed), "", "", self.settings[reply.node].signer())

    def ledger(self):
        return describe_ledger(LedgerFolder(self.bench.directory / "key-holder"), 1e-6)["plans"]

    def accounts(self, node):
        return self.settings[node].privacy_budget().describe()["plans"]


def is_near(figure, truth):
    """The noise takes no seed: allow three times the 95 % interval."""
    return abs(figure["value"] - truth) <= 3 * (figure["high"] - figure["low"])
