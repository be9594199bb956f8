"""A real agent with a real trainer process rests and works as its vehicle's signals say."""

from __future__ import annotations

import json
import math
import os
import queue
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent import futures
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import can
import pytest

from hetertrain._data.live import table as table_module
from hetertrain._data.live.sources import open_source
from hetertrain._data.live.table import LATE_SECONDS, SignalsHeard, SignalTable
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack, unpack_as
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import JobOrder, NodeState
from hetertrain_core.protocol.rules.eligibility import Value
from hetertrain_core.storage.outbox import read_pending
from hetertrain_core.storage.store import FILE
from hetertrain_core.transport import mqtt
from hetertrain_lab.demo.monitor import Monitor
from hetertrain_vehicle.driver.saved_progress import SavedVector
from tests.support.logs.can_bus import DBC, frame
from tests.support.processes.commands import Forked
from tests.support.processes.first_model import aggregator_of
from tests.support.servers.mosquitto import Mosquitto
from tests.support.servers.relays import HttpProxy, forget_proxies
from tests.support.waiting import WAIT_SECONDS, has_ended, poll, wait_until

pytestmark = pytest.mark.broker
HETERTRAIN = Path(sys.executable).with_name("hetertrain")
TASK = ["--task", "hetertrain_lab.driving:DrivingTask"]
HASTY = (
    sys.executable,
    "-c",
    "import sys; from hetertrain import _cli as cli; from hetertrain_vehicle.link import link; "
    "link.LOOK_SECONDS = link.LISTEN_SECONDS = 4.0; link.RETURN_SECONDS = 0.0; "
    "sys.exit(cli.main())",
)
"""An agent that looks often, and takes no turn to come back."""
STEP_SECONDS = 2 * WAIT_SECONDS
"""Longer than any wait of the test: what stops meanwhile has stopped in the middle of a step."""
PARKED: dict[str, Value] = {"Vehicle.Speed": 0.0}
DRIVING: dict[str, Value] = {"Vehicle.Speed": 52.0}

Say = Callable[[dict[str, Value]], None]


@contextmanager
def file_source(directory: Path, _broker: Mosquitto) -> Iterator[tuple[str, Say]]:
    path = directory / "signals.json"

    def say(values: dict[str, Value]) -> None:
        path.with_suffix(".new").write_text(json.dumps(values))
        path.with_suffix(".new").replace(path)

    yield f"file:{path}", say


@contextmanager
def mqtt_source(_directory: Path, broker: Mosquitto) -> Iterator[tuple[str, Say]]:
    endpoint = mqtt.Endpoint(host=broker.host, port=broker.port, client_id="bus")
    connection = mqtt.Connection(endpoint, (), lambda _: None)
    connection.start()

    def say(values: dict[str, Value]) -> None:
        for name, value in values.items():
            topic = f"vss/{name.replace('.', '/')}"
            connection.publish((Outgoing(topic, json.dumps(value).encode(), retain=True),))

    yield f"mqtt://{broker.host}:{broker.port}/vss", say
    connection.stop()


@contextmanager
def kuksa_source(
    _directory: Path, _broker: Mosquitto, token="", also=(), wall=None
) -> Iterator[tuple[str, Say]]:
    """A databroker's side of the protocol: the databroker itself is in no package index."""
    import grpc
    from kuksa.val.v2 import types_pb2, val_pb2, val_pb2_grpc

    current: dict[str, Value] = {}
    subscribers: list[queue.SimpleQueue[dict[str, Value] | None]] = []
    lock = threading.Lock()

    def say(values: dict[str, Value]) -> None:
        with lock:
            current.update(values)
            for waiting in subscribers:
                waiting.put(values)

    class Databroker(val_pb2_grpc.VALServicer):  # type: ignore[misc]  # it has no types
        def ListMetadata(self, request: Any, context: Any) -> Any:  # noqa: N802
            self.find([request.root], context)
            return val_pb2.ListMetadataResponse(
                metadata=[types_pb2.Metadata(path=request.root, unit="km/h")]
            )

        def find(self, names: Iterable[str], context: Any) -> None:
            given = dict(context.invocation_metadata()).get("authorization")
            if token and given != f"Bearer {token}":
                context.abort(grpc.StatusCode.UNAUTHENTICATED, "No auth token provided")
            if not {*PARKED, *also} >= set(names):
                context.abort(grpc.StatusCode.NOT_FOUND, "Path not found")

        def Subscribe(self, request: Any, context: Any) -> Iterator[Any]:  # noqa: N802
            self.find(request.signal_paths, context)
            waiting: queue.SimpleQueue[dict[str, Value] | None] = queue.SimpleQueue()
            context.add_callback(partial(waiting.put, None))
            with lock:
                subscribers.append(waiting)
                if current:
                    waiting.put(dict(current))
            while (values := waiting.get()) is not None:
                points = {
                    name: types_pb2.Datapoint(
                        value=types_pb2.Value(
                            **{"string" if isinstance(value, str) else "double": value}
                        ),
                        timestamp={"seconds": round(wall())} if wall else None,
                    )
                    for name, value in values.items()
                    if name in request.signal_paths
                }
                yield val_pb2.SubscribeResponse(entries=points)

    server = grpc.server(futures.ThreadPoolExecutor(4))
    val_pb2_grpc.add_VALServicer_to_server(Databroker(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"kuksa://127.0.0.1:{port}", say
    server.stop(None)


@contextmanager
def can_source(directory: Path, _broker: Mosquitto) -> Iterator[tuple[str, Say]]:
    with can.Bus(directory.name, "virtual", ignore_config=True) as bus:

        def say(values: dict[str, Value]) -> None:
            speed = round(100 * float(values["Speed"]))
            bus.send(frame(256, speed.to_bytes(2, "little").hex()))

        yield f"can://virtual/{directory.name}", say


@contextmanager
def running(
    directory: Path,
    broker: Mosquitto,
    part: list[str],
    program: Sequence[str | Path] = (HETERTRAIN,),
) -> Iterator[subprocess.Popen[str]]:
    common = ["--job", "job", "--broker-port", str(broker.port)]
    with (directory / f"{part[0]}.log").open("w") as log, ExitStack() as ends:
        process = Forked(
            [*program, *part, *common, "--state-directory", directory / part[0]],
            stderr=log,
            text=True,
        )
        ends.callback(process.wait, WAIT_SECONDS)
        ends.callback(process.terminate)
        yield process


def trainer_of(agent: int) -> int | None:
    """Return the trainer process of an agent."""
    for status in Path("/proc").glob("[0-9]*/status"):
        try:
            text = status.read_text()
            command = (status.parent / "comm").read_bytes()
        except OSError:
            continue
        if f"PPid:\t{agent}\n" in text and b"spawn_main" in command:
            return int(status.parent.name)
    return None


def is_paused(process: int | None) -> bool:
    if process is None:
        return False
    return "State:\tT" in Path(f"/proc/{process}/status").read_text()


@pytest.mark.slow
def test_losing_eligibility_stops_a_running_step_and_later_it_goes_on_where_it_was(
    tmp_path: Path, broker: Mosquitto, monitor: Monitor
) -> None:
    def state() -> NodeState | None:
        return monitor.nodes().get("car-1")

    def does(doing: str) -> bool:
        now = state()
        return now is not None and now.doing == doing

    vehicle = ["vehicle", "--node", "car-1", *TASK, "--labels", "index=0", "--labels", "of=4"]
    vehicle += ["--train-when", "Vehicle.Speed < 1", "--step-seconds-min", str(STEP_SECONDS)]
    with ExitStack() as stack:
        url, say = stack.enter_context(mqtt_source(tmp_path, broker))
        stack.enter_context(running(tmp_path, broker, aggregator_of(tmp_path)))
        agent = stack.enter_context(running(tmp_path, broker, [*vehicle, "--signals", url]))

        wait_until(lambda: does("not_eligible"), "a vehicle of which nothing is known")
        assert trainer_of(agent.pid) is None, "nothing is loaded before it may train"
        say(PARKED)
        wait_until(lambda: does("training"), "the first step")
        trainer = trainer_of(agent.pid)
        assert trainer is not None

        say(DRIVING)
        wait_until(lambda: is_paused(trainer), "the trainer's pause")
        wait_until(lambda: does("not_eligible"), "the heartbeat that says why")
        resting = state()
        assert resting is not None
        assert (resting.waiting_for, resting.active) == ("Vehicle.Speed < 1: it is 52", 0)

        say(PARKED)
        wait_until(lambda: not is_paused(trainer) and does("training"), "it goes on")
        assert trainer_of(agent.pid) == trainer


@pytest.mark.parametrize(
    ("source", "odd"),
    [
        (file_source, 10**400),
        (file_source, None),
        (mqtt_source, 10**400),
        (mqtt_source, None),
        (kuksa_source, math.nan),
    ],
)
def test_an_odd_value_makes_its_signal_unknown_and_the_next_good_one_is_heard(
    source: Any, odd: Any, tmp_path: Path, broker: Mosquitto
) -> None:
    heard: queue.SimpleQueue[SignalsHeard] = queue.SimpleQueue()
    table = SignalTable(seconds_max=None)
    with ExitStack() as stack:
        url, say = stack.enter_context(source(tmp_path, broker))
        say({"Vehicle.Speed": odd})
        signals = open_source(url, None, heard.put)
        stack.callback(signals.stop)

        def is_known(value: float | None) -> bool:
            signals.want(frozenset(PARKED))  # As an agent does, again and again.
            while not heard.empty():
                table.take(heard.get(), 0.0)
            return table.known(0.0).get("Vehicle.Speed") == value

        for value in (0.0, odd, 52.0):
            say({"Vehicle.Speed": value})
            expected = None if value is odd else value
            wait_until(partial(is_known, expected), f"{value} is {expected}")


def test_a_databroker_on_this_machine_is_not_proxied(tmp_path, broker, monkeypatch):
    heard: list[SignalsHeard] = []
    with ExitStack() as stack:
        proxy = stack.enter_context(HttpProxy(0, "HTTP/1.1 403 Forbidden"))
        forget_proxies(monkeypatch)
        monkeypatch.setenv("https_proxy", proxy.url)
        url, say = stack.enter_context(kuksa_source(tmp_path, broker))
        say(PARKED)
        stack.callback((signals := open_source(url, None, heard.append)).stop)
        signals.want(frozenset(PARKED))
        wait_until(lambda: bool(proxy.requests) or any(each.values for each in heard), "a value")
    assert not proxy.requests


@pytest.fixture
def stall(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The sources' clock runs ahead by the ``seconds`` of this object."""
    clock = SimpleNamespace(seconds=0.0)
    clock.clock_gettime = lambda kind: time.clock_gettime(kind) + clock.seconds
    monkeypatch.setattr(table_module, "time", clock)
    return clock


@pytest.mark.parametrize(
    ("source", "seconds"),
    [(file_source, 5), (mqtt_source, 5), (mqtt_source, 100), (kuksa_source, 5), (can_source, 5)],
)
def test_a_source_with_a_backlog_is_late_until_it_has_the_newest_value(
    source: Any, seconds: float, stall: SimpleNamespace, tmp_path: Path, broker: Mosquitto
) -> None:
    name = "Speed" if source is can_source else "Vehicle.Speed"
    table, is_held, may_go_on = SignalTable(3600), threading.Event(), threading.Event()
    on_time: list[Value] = []

    def hear(heard: SignalsHeard) -> None:
        table.take(heard, 0.0)
        if is_held.is_set() and not (heard.late_seconds or signals.late_seconds):
            on_time.extend(table.known(0.0).values())
        if heard.values and not is_held.is_set():
            is_held.set()
            may_go_on.wait(WAIT_SECONDS)

    def go_on_saying(speed: float) -> None:
        say({name: speed})
        poll()

    (tmp_path / "car.dbc").write_text(DBC)
    with ExitStack() as stack:
        url, say = stack.enter_context(source(tmp_path, broker))
        signals = open_source(url, None, hear, dbc_file=str(tmp_path / "car.dbc"))
        stack.callback(signals.stop)
        stack.callback(may_go_on.set)
        if source is file_source:  # Its very first poll is then the one that stalls.
            say({name: 0.0})
        signals.want(frozenset([name]), 0.01)
        wait_until(is_held.is_set, "a first value", meanwhile=partial(go_on_saying, 0.0))
        for speed in [0.0] * 50 + [52.0]:
            say({name: speed})
        arrived = queue.SimpleQueue[SignalsHeard]()
        if source is mqtt_source:  # The backlog must have left the sender.
            stack.callback((witness := open_source(url, None, arrived.put)).stop)
            witness.want(frozenset())
            while arrived.get(timeout=WAIT_SECONDS).values != DRIVING:
                pass
        stall.seconds += seconds
        assert signals.late_seconds >= seconds
        may_go_on.set()
        wait_until(lambda: bool(on_time), "a value on time", meanwhile=partial(go_on_saying, 52.0))
    assert set(on_time) == {52.0}


@pytest.mark.parametrize("wall", [time.time, None])
def test_a_busy_stream_that_falls_behind_is_given_up(wall, stall, tmp_path, broker):
    reports: list[SignalsHeard] = []

    def hear(heard: SignalsHeard) -> None:
        reports.append(heard)
        stall.seconds += 1  # No single delay makes the source late.

    with kuksa_source(tmp_path, broker, wall=wall) as (url, say):
        signals = open_source(url, None, hear)
        signals.want(frozenset(PARKED))
        is_late = lambda: any(each.is_whole and each.late_seconds for each in reports)  # noqa: E731
        wait_until(is_late, "its end", meanwhile=lambda: [*map(say, [PARKED] * 20), poll()])
        signals.stop()


def test_a_quiet_stream_stays_on_time(stall, tmp_path, broker):
    heard = queue.SimpleQueue()
    with kuksa_source(tmp_path, broker) as (url, say):
        say(PARKED)
        signals = open_source(url, None, heard.put)
        signals.want(frozenset(PARKED))
        heard.get(timeout=WAIT_SECONDS)
        stall.seconds += 100
        wait_until(lambda: not signals.late_seconds, "a quiet moment")
        assert heard.empty(), "the value stands"
        signals.stop()


@pytest.mark.slow
def test_a_stalled_agent_trains_on_no_signal_that_waited_for_it(
    tmp_path: Path, broker: Mosquitto, monitor: Monitor
) -> None:
    def has_heard(speed: int) -> bool:
        state = monitor.nodes().get("car-1")
        return state is not None and state.waiting_for.endswith(f"it is {speed}")

    vehicle = ["vehicle", "--node", "car-1", *TASK, "--train-when", "Vehicle.Speed < 1"]
    with ExitStack() as stack:
        url, say = stack.enter_context(mqtt_source(tmp_path, broker))
        say(DRIVING)
        agent = stack.enter_context(running(tmp_path, broker, [*vehicle, "--signals", url]))
        wait_until(lambda: has_heard(52), "a vehicle that drives")
        os.kill(agent.pid, signal.SIGSTOP)
        try:
            for values in [PARKED] * 500 + [{"Vehicle.Speed": 53.0}]:
                say(values)
            time.sleep(LATE_SECONDS + 0.5)
        finally:
            os.kill(agent.pid, signal.SIGCONT)
        wait_until(lambda: has_heard(53), "the newest value")
    assert not re.search(r"\bworks\b", (tmp_path / "vehicle.log").read_text())


def test_a_signal_that_a_databroker_does_not_know_keeps_no_other_from_being_heard(
    tmp_path: Path, broker: Mosquitto
) -> None:
    heard: queue.SimpleQueue[SignalsHeard] = queue.SimpleQueue()
    with kuksa_source(tmp_path, broker) as (url, say):
        say(PARKED)
        signals = open_source(url, None, heard.put)
        signals.want(frozenset({*PARKED, "Vehicle.Unknown"}))
        said = heard.get(timeout=WAIT_SECONDS)
        assert (said.values, list(said.problems)) == (PARKED, ["Vehicle.Unknown"])
        assert said.units["Vehicle.Speed"] == "km/h"
        signals.stop()


def test_a_databroker_takes_a_token_and_names_the_network(tmp_path, broker):
    heard, token = queue.SimpleQueue(), tmp_path / "token"
    token.write_text("a.b.c\r\n", encoding="utf-8-sig")
    with kuksa_source(tmp_path, broker, "a.b.c", ["network"]) as (url, say):
        say(PARKED | {"network": "cellular"})
        signals = open_source(url, None, heard.put, str(token))
        signals.want(frozenset(PARKED))
        assert heard.get(timeout=WAIT_SECONDS).values == PARKED | {"network": "cellular"}
        signals.stop()


@pytest.mark.slow
def test_a_paused_trainer_ends_with_its_agent_however_that_ends(
    tmp_path: Path, broker: Mosquitto, monitor: Monitor
) -> None:
    path = tmp_path / "signals.json"
    path.write_text(json.dumps(PARKED))
    vehicle = ["vehicle", "--node", "car-1", *TASK, "--labels", "index=0", "--labels", "of=4"]
    vehicle += ["--signals", f"file:{path}", "--train-when", "Vehicle.Speed < 1"]
    with running(tmp_path, broker, vehicle) as agent:
        wait_until(lambda: "car-1" in monitor.nodes(), "the agent")
        wait_until(lambda: monitor.nodes()["car-1"].doing == "joining", "its trainer")
        trainer = trainer_of(agent.pid)
        path.write_text(json.dumps(DRIVING))
        wait_until(lambda: is_paused(trainer), "the trainer's pause")
        agent.kill()
        wait_until(lambda: has_ended(trainer), "the trainer's end")


@pytest.mark.slow
def test_a_jobs_mistaken_rule_cuts_no_vehicle_off_for_longer_than_until_it_looks_again(
    tmp_path: Path, broker: Mosquitto, monitor: Monitor
) -> None:
    sent: list[str] = []

    def hear(event: mqtt.Event) -> None:
        if isinstance(event, mqtt.Received):
            sent.append(event.topic)

    endpoint = mqtt.Endpoint(host=broker.host, port=broker.port, client_id="control")
    control = mqtt.Connection(endpoint, (topics.up("job", "cloud", "+", "+"),), hear)
    control.start()

    def order(number: int, *send_when: str) -> None:
        rules = JobOrder(number=number, state="running", send_when=send_when)
        control.publish((Outgoing(topics.order("job"), pack(rules), retain=True),))

    def give_versions() -> None:
        control.publish((Outgoing(topics.down("job", "cloud", "t2"), bytes(1 << 17)),))
        poll()

    vehicle = ["vehicle", "--node", "car-1", *TASK, "--labels", "index=0", "--labels", "of=4"]
    with ExitStack() as stack:
        stack.callback(control.stop)
        stack.enter_context(running(tmp_path, broker, aggregator_of(tmp_path)))
        stack.enter_context(running(tmp_path, broker, vehicle, HASTY))

        def state() -> NodeState:
            return monitor.nodes()["car-1"]

        def num_heard() -> int:
            return (tmp_path / "vehicle.log").read_text().count("job_state_changed")

        wait_until(lambda: "car-1" in monitor.nodes() and state().version > 0, "a version of it")
        order(1, "Vehicle.Sped < 1")
        wait_until(lambda: not state().is_online, "the link's end")
        before, num_sent = state(), len(sent)
        assert before.waiting_for == "Vehicle.Sped < 1: it is not known"
        order(2, "Vehicle.Speeed < 1")
        wait_until(lambda: num_heard() == 2, "the next order", meanwhile=give_versions)
        assert (state(), len(sent)) == (before, num_sent), "it listens, and says nothing"
        order(3)
        wait_until(lambda: state().is_online, "the link", meanwhile=give_versions)
        wait_until(lambda: state().version > before.version + 1, "its model, and its verdicts")
        assert state().bytes_down - before.bytes_down < 1 << 20


@pytest.mark.slow
def test_versions_of_the_time_without_a_link_do_not_cross_it_when_it_opens_again(
    tmp_path: Path, broker: Mosquitto, monitor: Monitor
) -> None:
    path = tmp_path / "signals.json"
    path.write_text('{"network": "wifi"}')
    vehicle = ["vehicle", "--node", "car-1", *TASK, "--labels", "index=0", "--labels", "of=4"]
    vehicle += ["--signals", f"file:{path}", "--send-when", "network == wifi"]
    endpoint = mqtt.Endpoint(host=broker.host, port=broker.port, client_id="aggregator-of-others")
    events: list[mqtt.Event] = []
    others = mqtt.Connection(endpoint, (), events.append)
    others.start()
    with ExitStack() as stack:
        stack.callback(others.stop)
        stack.enter_context(running(tmp_path, broker, aggregator_of(tmp_path)))
        stack.enter_context(running(tmp_path, broker, vehicle))

        def state() -> NodeState:
            return monitor.nodes()["car-1"]

        wait_until(lambda: "car-1" in monitor.nodes() and state().version > 0, "a version of it")
        path.write_text('{"network": "cellular"}')
        wait_until(lambda: not state().is_online, "the link's end")
        # The farewell arrives while the connection still receives.
        log = tmp_path / "vehicle.log"
        wait_until(lambda: "disconnected" in log.read_text(), "the connection's end")
        before = state()
        version = Outgoing(topics.down("job", "cloud", "t2"), bytes(1 << 17))
        others.publish((*[version] * 160, replace(version, token=1)))
        wait_until(lambda: mqtt.Delivered(1) in events, "20 MiB of versions")
        path.write_text('{"network": "wifi"}')
        wait_until(lambda: state().version > before.version + 1, "its model, and its verdicts")
        assert state().bytes_down - before.bytes_down < 1 << 20


@pytest.mark.slow
def test_what_is_learnt_while_the_link_is_closed_is_sent_after_a_restart(
    tmp_path: Path, broker: Mosquitto, monitor: Monitor
) -> None:
    signals = tmp_path / "signals.json"
    signals.write_text('{"network": "wifi"}')
    vehicle = ["vehicle", "--node", "car-1", *TASK, "--labels", "index=0", "--labels", "of=4"]
    vehicle += ["--signals", f"file:{signals}", "--send-when", "network == wifi"]
    state = tmp_path / "vehicle" / "car-1" / "jobs" / "job"
    kept = state / "progress.frame"

    with running(tmp_path, broker, aggregator_of(tmp_path)):
        with running(tmp_path, broker, vehicle) as agent:
            wait_until(lambda: "car-1" in monitor.nodes(), "the agent")
            wait_until(lambda: monitor.nodes()["car-1"].updates > 0, "its first update")
            signals.write_text('{"network": "cellular"}')
            wait_until(lambda: not monitor.nodes()["car-1"].is_online, "the link's end")
            wait_until(lambda: read_pending(state / FILE) is not None, "what waits")
            time.sleep(2.0)  # What is learnt meanwhile is in no update.
            agent.terminate()
            agent.wait(WAIT_SECONDS)
        head = unpack_as(SavedVector, kept.read_bytes())
        assert head.steps > 0

        signals.write_text('{"network": "wifi"}')
        with running(tmp_path, broker, vehicle):
            wait_until(lambda: not kept.exists(), "the update that has it")
    log = (tmp_path / "vehicle.log").read_text()
    assert re.search(rf"progress_restored.*steps.*{head.steps}\b", log)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("budget", "doing", "reason"),
    [
        (["--processor-seconds-per-day", "0.01"], "not_eligible", "0.01 s of processor time"),
        (["--megabytes-per-month", "any=0.0001"], "link_closed", "0.0001 MB over all links"),
    ],
)
def test_what_is_used_up_is_used_no_more_and_the_fleet_is_told(
    budget: list[str], doing: str, reason: str, tmp_path: Path, broker: Mosquitto, monitor: Monitor
) -> None:
    vehicle = ["vehicle", "--node", "car-1", *TASK, "--labels", "index=0", "--labels", "of=4"]
    with ExitStack() as stack:
        stack.enter_context(running(tmp_path, broker, aggregator_of(tmp_path)))
        stack.enter_context(running(tmp_path, broker, [*vehicle, *budget]))

        def does(doing: str) -> bool:
            state = monitor.nodes().get("car-1")
            return state is not None and state.doing == doing

        wait_until(lambda: does(doing), "the budget's end")
        state = monitor.nodes()["car-1"]
        assert reason in state.waiting_for
        assert "of 0.0" in state.budgets


@pytest.mark.slow
def test_what_a_trainer_took_that_failed_before_its_first_report_is_counted(
    tmp_path: Path, broker: Mosquitto
) -> None:
    vehicle = ["vehicle", "--node", "car-1", "--task", "hetertrain_lab.driving:NoSuchTask"]
    with running(tmp_path, broker, vehicle, ("env", HETERTRAIN)) as agent:  # It is not forked.
        assert agent.wait(WAIT_SECONDS) != 0
    (ledger,) = tmp_path.glob("**/ledger.json")
    (seconds,) = json.loads(ledger.read_text())["days"].values()
    assert seconds > 0.5, "to load torch alone takes longer"


@pytest.mark.slow
def test_a_vehicle_goes_to_the_next_cell_where_it_has_no_link_and_to_the_one_that_signals_name(
    tmp_path: Path, broker: Mosquitto
) -> None:
    path, other = tmp_path / "signals.json", Mosquitto(tmp_path / "other")
    other.start()
    cells = {"rsu-1": broker, "rsu-2": other}
    part = ["vehicle", "--node", "car-1", *TASK, "--labels", "index=0", "--labels", "of=4"]
    # The patience must outlast a connection's set-up on a busy machine.
    part += ["--cell", "rsu-1", "--cell-patience-seconds", "10", "--signals", f"file:{path}"]
    for name, each in cells.items():
        part += ["--cells", f"{name}={each.host}:{each.port}"]
    with ExitStack() as stack:
        stack.callback(other.stop)
        monitors = {name: Monitor(b.host, b.port, "job") for name, b in cells.items()}
        for monitor in monitors.values():
            stack.callback(monitor.stop)
        stack.enter_context(running(tmp_path, broker, part))

        def is_in(cell: str) -> bool:
            state = monitors[cell].nodes().get("car-1")
            return state is not None and state.is_online and state.cell == cell

        wait_until(lambda: is_in("rsu-1"), "the first cell")
        path.write_text('{"cell": "nowhere, and no name"}')
        broker.stop()
        wait_until(lambda: is_in("rsu-2"), "the next cell")
        broker.start()
        path.write_text('{"cell": "rsu-1"}')
        wait_until(lambda: is_in("rsu-1"), "the cell that the signals name")
        wait_until(lambda: not is_in("rsu-2"), "its farewell in the other")
