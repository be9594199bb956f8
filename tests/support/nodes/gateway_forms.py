"""One script of events for a gateway of each form, and what the gateway sends and stores.

``tests/golden/gateway_forms.json`` has the topic and the kind of each frame, and the names of the
files. After a deliberate change, ``python -m tests.support.nodes.gateway_forms`` stores them again.
"""

import json
import random
import tempfile
from contextlib import ExitStack
from datetime import datetime
from itertools import groupby
from multiprocessing import Pipe
from pathlib import Path
from unittest.mock import patch

from hetertrain_core.base.logging import silent_logger
from hetertrain_core.evaluation.evaluation import Result
from hetertrain_core.evaluation.messages import EvaluationReport
from hetertrain_core.identity.check_in import CellJob, Instructions
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.cell_status import CellStatus, ReportWanted
from hetertrain_core.protocol.exchanges.reports import LogLines
from hetertrain_core.protocol.exchanges.shards import CellPresence
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.releases.messages import Release
from hetertrain_core.releases.packages.packages import digest_of
from hetertrain_core.transport import mqtt
from hetertrain_edge.relay.shard_presence import ParentShard
from hetertrain_edge.service import GatewayService, GatewaySettings
from hetertrain_edge.shard.gateway import ShardGatewaySettings
from hetertrain_lab.sim.stories.hostile.peers import JOB, LOOK_SECONDS, MEMBER, Peers
from hetertrain_lab.sim.stories.hostile.stage import Sent, Surroundings
from tests.support.builders import make_state
from tests.support.paths import ROOT

FILE = ROOT / "tests" / "golden" / "gateway_forms.json"
FORMS = ("shared broker", "own broker", "shard", "depot", "depot without a job")
NODE, CONTENT = "depot-1", b"a model"


class Recorder(Surroundings):
    """Notes each frame with its side. Only the script lets time pass."""

    def __init__(self):
        super().__init__()
        self.sent, self.connections = [], {}

    def monotonic(self):
        return self.now

    def first_number(self):
        return int(self.now)

    def local_now(self):
        return datetime(2027, 1, 1)

    def new_connection(self, endpoint, subscriptions, on_event, **options):
        link = super().new_connection(endpoint, subscriptions, on_event)
        publish, side = link.publish, link._side
        told = self.connections[side] = {"topics": subscriptions, "will": options.get("will")}

        def record(outgoing):
            self.sent += [(side, each) for each in outgoing]
            publish(outgoing)

        link.publish, link.endpoint = record, endpoint
        link.resubscribe = lambda wanted: told.update(topics=wanted)
        return link

    def _next_event(self, until):
        now, is_due = self.now, until <= self.now
        event = super()._next_event(until)
        self.now = now if is_due else self.now
        return event


def first_life(stage, peers, job):
    """Work with the cloud, then without it."""
    file = digest_of(CONTENT)
    release = Release(manifest=b"", publisher="p", publishers=b"", packed=((file, None, file),))
    wanted = {"node": MEMBER, "jobs": [], "releases": [pack(release)]}
    yield LOOK_SECONDS
    yield peers._say("Assignment", **wanted)
    yield LOOK_SECONDS
    yield peers._say("Assignment", **wanted, number=0)
    yield from peers._from_cell("FileRequest", file=file)
    yield from peers._serve("FileChunk", CONTENT)
    yield from peers._from_cell("FileRequest", file=file, start=0)
    yield Sent("north", topics.inbox(NODE), pack(ReportWanted(gone=("sold",))))
    yield peers._say("LogRequest", node=MEMBER)
    lines = LogLines(node=MEMBER, number=1, is_shared=True, lines=("a line",))
    yield Sent("south", topics.log(MEMBER), pack(lines))
    yield peers._say("InventoryRequest", node=MEMBER)
    yield Sent("south", topics.log(MEMBER), peers._frame("Inventory", "south"))
    if job != topics.NO_JOB:
        yield peers._say("JobOrder", train_when=[], send_when=[])
        yield from peers._train()
        yield peers._say("FleetMoments")
        yield peers._say("FleetClasses")
        yield from peers._evaluate()
    yield 6.0
    if (report := peers._last(CellStatus, "")) is not None:
        yield peers._say("StatusTaken", number=report.number)
    stage.links["north"](mqtt.Disconnected("an outage"))
    yield LOOK_SECONDS
    if job != topics.NO_JOB:
        yield from peers._from_cell("Update")
        for candidate in stage.driver.cell.evaluation.plan.candidates:
            result = Result(node=MEMBER, request=candidate.request, version=1, examples=3)
            report = EvaluationReport(node=MEMBER, results=(result,))
            yield Sent("south", topics.up(JOB, NODE, "t2", MEMBER), pack(report))
    parked = make_state(MEMBER, job=job, cell=NODE, is_online=False)
    yield Sent("south", topics.state(MEMBER, job, NODE), pack(parked))
    for event in (mqtt.Disconnected("the broker restarts"), mqtt.Connected()):
        stage.links["south"](event)
        yield LOOK_SECONDS


def second_life(peers, pipe):
    """Deliver the backlog, and drain."""
    yield LOOK_SECONDS
    yield from peers._announce()
    yield 40.0
    yield from peers._settle()
    yield LOOK_SECONDS
    pipe.send_bytes(pack(CellPresence(is_draining=True)))
    yield from (LOOK_SECONDS,) * 2


def new_service(form, given, stage, pipe):
    if form.endswith("broker"):
        own = {"south_host": "cell.invalid"} if form == "own broker" else {}
        return GatewayService(GatewaySettings(**given, **own), host=stage)
    settings = ShardGatewaySettings(**given, south_host="cell.invalid", is_depot=form != "shard")
    return GatewayService(settings, shard=ParentShard(pipe, settings.is_depot), host=stage)


def play(form, folder):
    """Return the recorder, and what the gateway has told its shard."""
    stage, job = Recorder(), topics.NO_JOB if form.endswith("job") else JOB
    jobs = [CellJob(name=JOB, is_running=True, certificate=None)]
    broker = {"broker_host": "a", "broker_port": 1, "broker_websocket_path": None}
    told = Instructions(is_to_drain=False, jobs=jobs, certificate="", rights=None, **broker)
    (folder / NODE).mkdir()
    (folder / NODE / "instructions.json").write_text(told.model_dump_json())
    given = {"node": NODE, "job": job, "state_directory": folder / NODE / "gateways"}
    peers, said = Peers(stage, NODE, random.Random(0), is_private=False, has_cell=True), []
    with ExitStack() as stack:
        for name, value in {
            "hetertrain_lab.sim.stories.hostile.peers.signer_of": lambda _: (
                lambda _data: (b"s", b"c")
            ),
            "hetertrain_edge.service.GatewaySettings.verifier": lambda _: lambda *_signed: True,
            "hetertrain_edge.service.resident_mib": lambda: 1,
            "time.time": lambda: stage.now,
            "structlog.get_logger": lambda **_: silent_logger(),
        }.items():
            stack.enter_context(patch(name, value))
        ours, theirs = map(stack.enter_context, Pipe())
        for script in (first_life(stage, peers, job), second_life(peers, ours)):
            service = new_service(form, given, stage, theirs)
            stage.script, stage.driver = script, service._driver
            with service._owner:
                service.run()
            while ours.poll():
                said.append(ours.recv_bytes())
    return stage, said


def record(form):
    """Return what is stored of a form. Heartbeats are left out, since their pace is not its own."""
    with tempfile.TemporaryDirectory() as name:
        stage, _ = play(form, Path(name))
        files = sorted(str(p.relative_to(name)) for p in Path(name).rglob("*") if p.is_file())
    sent = ((side, each.topic, unpack(each.frame)) for side, each in stage.sent)
    lines = (f"{s} {topic} {type(m).__name__}" for s, topic, m in sent if type(m) is not NodeState)
    heard = {side: sorted(each["topics"]) for side, each in stage.connections.items()}
    return {"frames": [line for line, _ in groupby(lines)], "files": files, "subscriptions": heard}


if __name__ == "__main__":
    FILE.write_text(json.dumps({form: record(form) for form in FORMS}, indent=1) + "\n")
