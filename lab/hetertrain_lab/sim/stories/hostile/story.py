"""One node against its hostile peers. Whatever they send, it goes on, touches no file of its
owner's, keeps its spent privacy budget, runs no untrusted task outside the sandbox, and grows only
within bounds.
"""

import json
import random
import resource
import tempfile
import tomllib
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from functools import cache, partial, partialmethod
from importlib import import_module, metadata
from itertools import chain, islice
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, patch

import httpx2

from hetertrain_core.base.errors import HetertrainError, LayoutError, TrainError, TransportError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.identity import enrolment
from hetertrain_core.identity.fleet_key import NO_FLEET_KEY
from hetertrain_core.identity.security import fingerprint
from hetertrain_core.privacy.plan import Scope, read_plan
from hetertrain_core.protocol.exchanges.queries import Question
from hetertrain_core.protocol.frames import pack
from hetertrain_edge.service import GatewayService, GatewaySettings
from hetertrain_edge.shard.check_ins import CheckIns
from hetertrain_edge.shard.gateway import ShardGatewaySettings
from hetertrain_edge.shard.gateway_process import ShardGateway
from hetertrain_edge.shard.service import ShardService
from hetertrain_edge.shard.settings import ShardSettings
from hetertrain_lab.sim.invariants import ViolationError
from hetertrain_lab.sim.stories.hostile import keys, peers
from hetertrain_lab.sim.stories.hostile.peers import JOB, LAYOUT, LISTED, LOOK_SECONDS, TASK, Peers
from hetertrain_lab.sim.stories.hostile.stage import Script, Surroundings, Trainers
from hetertrain_lab.sim.stories.hostile.values import HostileCase, Mutation, Plain, draw_cases
from hetertrain_lab.sim.stories.hostile.watch import FileWatch
from hetertrain_vehicle.agent import Agent
from hetertrain_vehicle.queries import answering, reading
from hetertrain_vehicle.queries.queries import Answered, AnsweringProcess
from hetertrain_vehicle.releases.assignment import JobChoice
from hetertrain_vehicle.settings import VehicleSettings

ROLES = ("vehicle", "private vehicle", "gateway", "private gateway", "cell", "enrolment")
NODE, URL = "node-1", "https://control.invalid"
RESTART_STEPS = 300
"""A gateway starts again after so many; a vehicle does with each other job."""
MEMORY_KIB_MAX = 256 << 10
"""By which one case may raise the process's peak."""


def play_story(
    role: str,
    seed: int,
    share: float = 0.0,
    chosen: Callable[[HostileCase], bool] = lambda _case: True,
) -> Counter[str]:
    """Send a node a ``share`` of the hostile values for each field (see ``draw_cases``); only
    the ``chosen`` cases. Return the number of cases, and of the node's own messages by kind.

    Raises:
        ViolationError: the node has broken a promise; the text names the case.
    """
    import_module("hetertrain_vehicle.private.driver")  # For its messages, and outside the watch.
    with tempfile.TemporaryDirectory(prefix="hostile-") as name:
        story = _Story(Path(name).resolve(), role, random.Random(f"hostile {role} {seed}"))  # noqa: S311
        return story.play(share, chosen)


class _Story:
    def __init__(self, root: Path, role: str, rng: random.Random) -> None:
        self._role, self._rng, self._stage = role, rng, Surroundings()
        self._folder = root / "machine" / "state" / NODE  # Deeper than any hostile path climbs.
        self._watch = FileWatch(root, self._folder)
        self._is_private = role.startswith("private")
        has_cell = role.endswith("gateway")
        self._peers = Peers(self._stage, NODE, rng, is_private=self._is_private, has_cell=has_cell)
        self._answers = _honest_answers()
        self._patches = ExitStack()
        self._case: HostileCase | str = "the start"
        self._counts: Counter[str] = Counter()

    def play(self, share: float, chosen: Callable[[HostileCase], bool]) -> Counter[str]:
        run = {"vehicle": self._vehicle, "gateway": self._gateway, "cell": self._cell}.get(
            self._role.removeprefix("private "), self._enrolment
        )
        messages = self._peers.documents
        documents = {
            "cell": {n: messages[n] for n in ("CellList", "NodeState")}
            | {"Instructions": self._answers["Instructions"]},
            "enrolment": {n: self._answers[n] for n in ("Authority", "Enrolment", "Renewal")},
        }.get(self._role, messages)
        cases = list(filter(chosen, draw_cases(documents, self._watch.root, self._rng, share)))
        try:
            with self._patches:
                self._patch("os.fsync", lambda _descriptor: None)
                self._patch("structlog.get_logger", lambda **_: silent_logger())
                run(cases)
            self._case = "all cases"
            self._watch.compare()
            self._insist()
        except Exception as error:  # whatever ends a node is the finding
            self._watch.faults.append(f"{type(error).__name__}: {error}")
            fault = self._watch.faults[0].removeprefix("ViolationError: ")
            raise ViolationError(f"{self._role}, after {self._case}: {fault}") from error
        return self._counts + self._stage.counts

    def _patch(self, name: str, value: object) -> None:
        self._patches.enter_context(patch(name, value))

    def _insist(self) -> None:
        if self._watch.faults:
            raise ViolationError(self._watch.faults[0])

    def _each(self, cases: Iterable[HostileCase], play: Callable[[HostileCase], Script]) -> Script:
        for self._case in cases:
            peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            yield from play(self._case)
            self._counts["cases"] += 1
            if resource.getrusage(resource.RUSAGE_SELF).ru_maxrss > peak + MEMORY_KIB_MAX:
                raise ViolationError(f"it takes over {MEMORY_KIB_MAX >> 10} MiB of memory")
            self._insist()

    def _converse(self, cases: list[HostileCase]) -> Script:
        yield from self._peers.begin()
        yield from self._peers.evaluate_honestly()
        yield from self._each((case for case in cases if not case.is_last), self._peers.play)
        self._case = "a flood of names"
        yield from self._peers.flood()
        yield from self._peers.begin()
        yield from self._each((case for case in cases if case.is_last), self._peers.play)

    def _credentials(self) -> dict[str, Any]:
        folder = self._watch.root / "machine"
        files = {
            "authority_file": keys.certificate_pem(keys.AUTHORITY).encode(),
            "tls_certificate_file": keys.certificate_pem(NODE).encode(),
            "tls_key_file": keys.key_pem(NODE),
        }
        for name, content in files.items():
            self._watch.place(folder / name, content, may_read=True)
        given = {"node": NODE, "state_directory": self._folder.parent}
        return given | {name: str(folder / name) for name in files}

    def _vehicle(self, cases: list[HostileCase]) -> None:
        pin = {"key_holder_fingerprint": keys.fingerprint_of(peers.HOLDER), "max_epsilon": 1000.0}
        settings = VehicleSettings(
            fleet_key=keys.fingerprint_of(peers.FLEET),
            allow_weak_sandbox=True,
            trusted_tasks=(TASK,),
            statistics_files=(LISTED,),
            **self._credentials() | (pin if self._is_private else {}),
        )
        self._watch.place(self._folder / "data" / "secret.csv")
        self._watch.place(self._folder / "data" / LISTED, may_read=True)
        self._watch.place_among(("files", "packages", "jobs", "releases", f"releases/{JOB}"))
        scope = Scope(purpose="statistics", subject="earlier", digest="")
        plan = read_plan(peers.sign_plan(peers.terms_of(scope, 1, 1).model_dump()))
        settings.privacy_budget().report(plan, scope, [0.0])
        self._patch("hetertrain_vehicle.releases.assignment.version", cache(metadata.version))
        self._patches.enter_context(patch.object(AnsweringProcess, "start", _answer_at_once))
        self._stage.script = self._converse(cases)
        with self._watch.watching():
            choice = JobChoice(settings, silent_logger())
            while not self._stage.is_over:
                self._work(choice)
        if plan.digest not in json.dumps(settings.privacy_budget().describe()):
            raise ViolationError("it has forgotten what it has spent")

    def _work(self, choice: JobChoice) -> None:
        chosen = choice.settings()
        if choice.job is not None and not choice.is_sandboxed and chosen.task != TASK:
            raise ViolationError(f"it runs {chosen.task} outside the sandbox")
        self._stage.trainer = Trainers(LAYOUT)
        try:
            Agent(chosen, self._stage.trainer, choice, host=self._stage).run()
        except (TrainError, LayoutError) as error:
            choice.give_up(str(error))

    def _gateway(self, cases: list[HostileCase]) -> None:
        settings = GatewaySettings(job=JOB, south_host="cell.invalid", **self._credentials())
        self._watch.place_among(("files", "orders"))
        self._patch("hetertrain_edge.relay.cell_assignments.CELL_NODES_MAX", 4)
        script = self._converse(cases)
        with self._watch.watching():
            for first in script:  # Each start reads what the one before has kept.
                self._stage.script = chain((first,), islice(script, RESTART_STEPS))
                with (gateway := GatewayService(settings, host=self._stage))._owner:
                    gateway.run()

    def _serve_http(self) -> None:
        subjects = {"authority": "Authority", "enrolments": "Enrolment", "renewals": "Renewal"}

        def answer(request: httpx2.Request) -> httpx2.Response:
            subject = subjects.get(request.url.path.rpartition("/")[2], "Instructions")
            plain = self._peers.document(subject, self._answers[subject])
            return httpx2.Response(200, stream=httpx2.ByteStream(json.dumps(plain).encode()))

        self._patch("ssl.SSLContext.load_default_certs", lambda *_: None)  # It takes long.
        self._patch("hetertrain_core.identity.control.proxy_for", lambda *_: None)
        self._patch("httpx2.Client", partial(httpx2.Client, transport=httpx2.MockTransport(answer)))

    def _enrol(self) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        (self._folder / enrolment.KEY_FILE).write_bytes(keys.key_pem(NODE))
        claim = f"htc.a.b.{fingerprint(keys.certificate_pem(keys.AUTHORITY))}"
        enrolment.enrol(
            url=URL,
            claim=claim,
            node=NODE,
            directory=self._folder,
            job=None,
            wait_seconds=0.0,
            on_waiting=lambda: None,
            fleet_key=NO_FLEET_KEY,
        )

    def _enrolment(self, cases: list[HostileCase]) -> None:
        folder = self._folder

        def play(case: HostileCase) -> Script:
            self._peers.case = case
            with suppress(HetertrainError):
                self._enrol()
                enrolment.renew(
                    url=URL,
                    key_file=folder / enrolment.KEY_FILE,
                    certificate_file=folder / enrolment.CERTIFICATE_FILE,
                    authority_file=folder / enrolment.AUTHORITY_FILE,
                )
                self._counts["enrolments"] += 1
            yield 0.0

        self._serve_http()
        with self._watch.watching():
            for _ in self._each(cases, play):
                with suppress(FileNotFoundError):
                    text = (folder / enrolment.SETTINGS_FILE).read_text()
                    if others := tomllib.loads(text).keys() - {"common", "vehicle", "edge"}:
                        raise ViolationError(f"its settings have the section {others.pop()!r}")

    def _cell(self, cases: list[HostileCase]) -> None:
        threads: list[CheckIns] = []

        def start_gateway(_process: object, given: dict[str, Any], _now: float) -> None:
            settings = ShardGatewaySettings(**given)
            (settings.state_directory / settings.node).mkdir(parents=True, exist_ok=True)

        def check_in() -> Script:
            threads[0]._attempt()
            yield LOOK_SECONDS

        def play(case: HostileCase) -> Script:
            if case.subject == "Instructions":
                self._peers.case = case
                yield from check_in()
                self._peers.case = None
                yield from check_in()
            else:
                yield from self._peers.play(case)

        def script() -> Script:
            yield from check_in()
            yield from self._each(cases, play)
            self._case = "a flood of names"
            for _ in range(12):
                self._peers.case = HostileCase("Instructions", ("jobs",), Mutation.MANY)
                yield from check_in()

        self._serve_http()
        self._enrol()
        self._watch.place_among(("gateways", "certificates"))
        self._patch("hetertrain_edge.shard.service.Mosquitto", MagicMock())
        self._patches.enter_context(patch.object(CheckIns, "start", partialmethod(_note, threads)))
        self._patches.enter_context(patch.object(ShardGateway, "start", start_gateway))
        given: dict[str, Any] = {"control_url": URL, "advertised_host": "cell.invalid"}
        settings = ShardSettings(node=NODE, state_directory=self._folder.parent, **given)
        self._stage.script = script()
        with self._watch.watching():
            try:
                ShardService(settings, "error", logs_json=False, host=self._stage).run()
            except TransportError:  # At its end it tells of gateways that have counted nothing.
                if not self._stage.is_over:
                    raise


def _note(thread: CheckIns, threads: list[CheckIns]) -> None:
    threads.append(thread)


def _answer_at_once(process: Any, work: Any) -> None:
    """Stand for ``AnsweringProcess.start``."""
    settings, output = process._settings, b""

    def read(_settings: object, definition: Any) -> list[float]:
        with suppress(HetertrainError):
            return reading.read_vector(settings.directory / "data", (LISTED,), definition)
        return [0.0] * int(definition.size)

    if isinstance(work, Question):
        output = pack(answering.answer(settings, work, read))
    else:
        answering.settle(settings, work)
    process._put(Answered(output))


def _honest_answers() -> dict[str, Plain]:
    """Return what the control plane answers over HTTPS."""
    authority, own = keys.certificate_pem(keys.AUTHORITY), keys.certificate_pem(NODE)
    broker = {"host": "broker.invalid", "port": 8883, "is_tls": True, "websocket_path": "/mqtt"}
    enrolled = {"node": NODE, "role": "vehicle", "certificate": own, "authority": authority}
    rights = {"acl": "user car-2\ntopic deny #\n", "revocations": keys.revocations_pem()}
    return {
        "Authority": {"certificate": authority},
        "Enrolment": enrolled | {"broker": broker, "jobs": [JOB]},
        "Renewal": enrolled | {"broker": broker | {"ca": authority}},
        "Instructions": {
            "is_to_drain": False,
            "jobs": [
                {"name": job, "is_running": True, "certificate": own} for job in (JOB, "none")
            ],
            **{f"broker_{key}": broker[key] for key in ("host", "port", "websocket_path")},
            "certificate": own,
            "rights": rights | {"digest": "a", "urgent_digest": "b", "reload_seconds": 0.1},
        },
    }
