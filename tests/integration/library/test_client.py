"""Loops of the user's own as nodes of a fleet: real agents, a real broker, a real aggregator."""

from __future__ import annotations

import math
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest

import hetertrain
from hetertrain._join import Checkpoint, Session
from hetertrain._join import session as client
from hetertrain_core.base.errors import AgentError, LayoutError, TrainError
from hetertrain_core.protocol.messages import NodeState
from hetertrain_lab.demo.proxy import ShapingProxy
from tests.support.paths import ROOT
from tests.support.processes.client_job import INITIAL, LOCAL, Job, forked_agents, job_of
from tests.support.processes.commands import Forked, run_program
from tests.support.servers.ports import reserve_port
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = pytest.mark.broker
GOOD_LOSS = 0.3


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Job]:
    def save(path: Path) -> None:
        hetertrain.save_initial(INITIAL, path, local=LOCAL)

    with job_of(tmp_path_factory.mktemp("job"), save) as job:
        yield job


@pytest.fixture
def forked() -> Iterator[None]:
    with forked_agents():
        yield


forks_agents = pytest.mark.usefixtures("forked")
"""For tests that are not about how an agent's process starts or ends."""


def published(session: Session, checkpoint: Checkpoint) -> dict[str, np.ndarray]:
    """Publish one step up."""
    arrays = {name: array + 1 for name, array in checkpoint.arrays.items()}
    session.publish(arrays, examples=10, steps=1)
    return arrays


@pytest.mark.slow
@forks_agents
def test_a_loop_gets_the_global_model_for_fedprox_without_its_own_progress(tmp_path: Path) -> None:
    def save(path: Path) -> None:
        hetertrain.save_initial(INITIAL, path, local=LOCAL)

    flags = ("--strategy=fedprox", "--strategy-options=proximal_mu=0.5", "--policy=fedavg")
    with job_of(tmp_path, save, *flags) as job, job.join("car-0") as session:
        for checkpoint in session:
            # A version is ten steps up.
            has_progress = checkpoint.arrays["w"].min() > 10 * checkpoint.version + 0.5
            if (
                checkpoint.proximal_mu and checkpoint.version and has_progress
            ) or checkpoint.version > 1000:
                break
            published(session, checkpoint)

    assert (checkpoint.proximal_mu, list(checkpoint.global_arrays)) == (0.5, ["w"])
    assert checkpoint.global_arrays["w"] == pytest.approx(10 * checkpoint.version, abs=0.01)


@pytest.mark.slow
@forks_agents
def test_loops_with_slow_steps_and_their_own_momentum_fit_a_line(tmp_path: Path) -> None:
    """The weights start near their optimum and far from zero, as a pretrained model's do."""
    initial, truth = {"w": np.full(40, 10.0)}, np.linspace(9, 11, 40)

    def late_error(index: int) -> float:
        rng, velocity, errors = np.random.default_rng(index), np.zeros(40), []
        where = {"broker_port": job.broker.port, "state_directory": tmp_path / "state"}
        with hetertrain.join(
            "fleet", initial, timeout_seconds=WAIT_SECONDS, node=f"car-{index}", **where
        ) as session:
            for checkpoint in session:
                weights, inputs = checkpoint.arrays["w"], rng.normal(size=(64, 40))
                errors.append(np.sqrt(np.mean((weights - truth) ** 2)))
                if len(errors) >= 150 and checkpoint.version >= 10:
                    break
                velocity = 0.9 * velocity + 2 * inputs.T @ inputs @ (weights - truth) / 64
                time.sleep(0.3)
                session.publish({"w": weights - 0.03 * velocity}, examples=1000, steps=1)
        return np.max(errors[-30:])

    with (
        job_of(tmp_path, lambda path: hetertrain.save_initial(initial, path)) as job,
        ThreadPoolExecutor() as pool,
    ):
        assert np.max(list(pool.map(late_error, range(3)))) < 0.05  # It starts at 0.59.


@pytest.mark.slow
@forks_agents
def test_loops_converge_behind_a_round_trip_that_is_longer_than_their_pace(tmp_path: Path) -> None:
    """Each solves the problem within one update, so work that counts twice would overshoot."""
    initial, errors = {"w": np.zeros(4)}, {}

    def is_settled() -> bool:
        last = [error for _, error in sorted(errors.copy().items())][-6:]
        return len(last) == 6 and max(last) < 0.1

    def loop(node: str) -> None:
        where = {"broker_port": proxy.port, "state_directory": tmp_path / "state"}
        with hetertrain.join(
            "fleet", initial, timeout_seconds=WAIT_SECONDS, node=node, **where
        ) as session:
            for checkpoint in session:
                if is_over.is_set():
                    break
                weights = checkpoint.arrays["w"]
                if checkpoint.is_new_version:
                    errors[checkpoint.version] = np.abs(weights - 1).max()
                time.sleep(0.1)
                session.publish({"w": (weights + 1) / 2}, examples=10, steps=1)

    is_over = threading.Event()
    with (
        job_of(tmp_path, lambda path: hetertrain.save_initial(initial, path)) as job,
        ShapingProxy(job.broker.host, job.broker.port, round_trip_seconds=1.4) as proxy,
        ThreadPoolExecutor() as pool,
    ):
        loops = [pool.submit(loop, f"car-{index}") for index in range(3)]
        try:
            wait_until(is_settled, "six versions in a row near the optimum")
        finally:
            is_over.set()
        for each in loops:
            each.result(WAIT_SECONDS)


def agent_pid(session: Session) -> int:
    process = session._agent._process
    assert process is not None
    return process.pid


def is_running(pid: int) -> bool:
    """An orphan stays a zombie where an earlier test has made this process adopt orphans."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@pytest.mark.slow
@pytest.mark.variations
@pytest.mark.parametrize("example", ["numpy_loop", "torch_loop"])
def test_two_loops_learn_together_and_end_with_ctrl_c(example: str, tmp_path: Path) -> None:
    script = str(ROOT / "examples" / f"{example}.py")

    def save(path: Path) -> None:
        assert Forked([sys.executable, script, "--save-initial", path]).wait(WAIT_SECONDS) == 0

    def losses(node: str) -> list[float]:
        return [
            float(x) for x in re.findall(r"loss (\S+)\n", (tmp_path / f"{node}.log").read_text())
        ]

    with job_of(tmp_path, save) as job:
        variables = {"BROKER_PORT": str(job.broker.port), "STATE_DIRECTORY": str(tmp_path)}
        variables = {f"HETERTRAIN_{name}": value for name, value in variables.items()}
        loops = []
        for node in ("car-0", "car-1"):
            with (tmp_path / f"{node}.log").open("wb") as log:
                command = [sys.executable, script, "--node", node]
                loops.append(Forked(command, env=os.environ | variables, stdout=log, stderr=log))
        try:
            wait_until(
                lambda: all(min(losses(n), default=9) < GOOD_LOSS for n in ("car-0", "car-1")),
                "a good model on both nodes",
            )
        finally:
            for loop in loops:
                loop.send_signal(signal.SIGINT)
            codes = [loop.wait(WAIT_SECONDS) for loop in loops]
        assert codes == [0, 0], (tmp_path / "car-0.log").read_text()
        wait_until(
            lambda: not any(state.is_online for state in job.monitor.nodes().values()),
            "the ends of both agents",
        )


@pytest.mark.slow
@forks_agents
def test_each_checkpoint_is_whole_and_goes_on_from_what_was_published(job: Job) -> None:
    with job.join("whole") as session:
        first = next(session)
        assert first.is_new_version
        assert {n: (a.shape, a.dtype) for n, a in first.arrays.items()} == {
            n: (a.shape, a.dtype) for n, a in INITIAL.items()
        }
        assert first.arrays["own"].tolist() == [7.0, 7.0]
        published(session, first)
        second = next(session)
        assert second.arrays["own"].tolist() == [8.0, 8.0]
        assert second.arrays["counter"] == first.arrays["counter"] + 1
        # No publish: no steps, and the same again.
        third = next(session)
        if third.version == second.version:
            np.testing.assert_array_equal(third.arrays["w"], second.arrays["w"])
        wait_until(lambda: job.monitor.nodes()["whole"].steps == 1, "the count of steps")


@forks_agents
def test_a_version_that_arrives_makes_the_loop_due(job: Job) -> None:
    with job.join("due") as session:
        version = -1
        for checkpoint in session:
            if version not in (-1, checkpoint.version):
                break
            version = checkpoint.version
            wait_until(lambda: session.is_due, "a version, or the time to publish")
            published(session, checkpoint)


@forks_agents
def test_wrong_arrays_are_refused_by_name_and_nothing_of_them_is_sent(job: Job) -> None:
    right = {name: array.copy() for name, array in INITIAL.items()}
    wrong: list[tuple[dict[str, object], type[Exception], str]] = [
        ({name: right[name] for name in ("counter", "own")}, LayoutError, "'w'"),
        (right | {"v": np.zeros(1)}, LayoutError, "'v'"),
        (right | {"w": np.zeros((3, 2))}, LayoutError, "'w'"),
        (right | {"w": np.zeros((2, 3), np.int64)}, LayoutError, "'w'"),
        (right | {"counter": np.zeros(())}, LayoutError, "'counter'"),
        (right | {"w": np.full((2, 3), np.nan)}, TrainError, "'w'"),
        (right | {"w": np.full((2, 3), 1e300)}, TrainError, "'w'"),
    ]
    with job.join("wrong") as session:
        checkpoint = next(session)
        for arrays, error, name in wrong:
            with pytest.raises(error, match=name):
                session.publish(arrays, examples=1, steps=1)  # type: ignore[arg-type]  # wrong
        for examples, steps in ((0, 1), (1, -1)):
            with pytest.raises(TrainError):
                session.publish(right, examples=examples, steps=steps)
        arrays = published(session, checkpoint)
        with pytest.raises(TrainError, match="once"):
            session.publish(right, examples=1, steps=1)
        following = next(session)
        if following.version == checkpoint.version:
            np.testing.assert_array_equal(following.arrays["w"], arrays["w"])


@pytest.mark.slow
def test_a_killed_agent_ends_the_loop_with_its_exit_code(job: Job) -> None:
    def loop() -> None:
        with job.join("killed") as session:
            for checkpoint in session:
                os.kill(agent_pid(session), signal.SIGKILL)
                wait_until(lambda: session.is_due, "the agent's end")
                published(session, checkpoint)

    with pytest.raises(AgentError) as caught:
        loop()
    assert caught.value.agent_exit_code == -signal.SIGKILL


@pytest.mark.slow
def test_an_agent_that_cannot_start_says_why(job: Job) -> None:
    with pytest.raises(AgentError, match="tier") as caught, job.join("no", tier="t9") as session:
        next(session)
    assert caught.value.agent_exit_code == 2


@pytest.mark.slow
@forks_agents
def test_limits_that_a_loop_of_ones_own_would_not_keep_are_refused(job: Job) -> None:
    for setting in ({"trainer_nice": 5}, {"trainer_cpu_share": 0.5}, {"trainer_memory_mib": 512}):
        with (
            pytest.raises(AgentError, match=next(iter(setting))) as caught,
            job.join("no", **setting) as session,
        ):
            next(session)
        assert caught.value.agent_exit_code == 2


@pytest.mark.slow
@forks_agents
def test_a_loop_waits_while_its_vehicle_may_not_train(job: Job) -> None:
    signals = job.directory / "signals.json"
    signals.write_text('{"Vehicle.Speed": 0}')
    rules = {"signals": f"file:{signals}", "train_when": ["Vehicle.Speed < 1"]}
    with job.join("drives", **rules) as session:
        checkpoint = next(session)
        signals.write_text('{"Vehicle.Speed": 52}')
        wait_until(lambda: job.monitor.nodes()["drives"].doing == "not_eligible", "the drive")
        wait_until(lambda: session.is_due, "the word that it is to end")
        published(session, checkpoint)
        assert not session._started().poll(2.0), "there is nothing to do"
        signals.write_text('{"Vehicle.Speed": 0}')
        assert next(session).arrays["own"].tolist() == [8.0, 8.0]


@pytest.mark.slow
@forks_agents
def test_what_a_loop_learnt_without_a_link_is_in_its_next_session(job: Job) -> None:
    signals = job.directory / "network.json"
    signals.write_text('{"network": "wifi"}')
    rules = {"signals": f"file:{signals}", "send_when": ["network == wifi"]}
    with job.join("parked", **rules) as session:
        checkpoint = next(session)
        signals.write_text('{"network": "cellular"}')
        wait_until(lambda: not job.monitor.nodes()["parked"].is_online, "the link's end")
        for _ in range(5):
            arrays = published(session, checkpoint)
            checkpoint = next(session)
        arrays = published(session, checkpoint)
    signals.write_text('{"network": "wifi"}')
    with job.join("parked", **rules) as session:
        assert next(session).arrays["counter"] >= arrays["counter"]


@pytest.mark.slow
@forks_agents
def test_a_loop_that_waits_too_long_fails(tmp_path: Path) -> None:
    with (
        pytest.raises(AgentError, match="nothing to do"),
        hetertrain.join(
            "nobody",
            INITIAL,
            timeout_seconds=3.0,
            node="n",
            state_directory=tmp_path,
            broker_port=reserve_port(),
        ) as session,
    ):
        next(session)


@pytest.mark.slow
def test_an_exception_in_the_loop_reaches_the_fleet_and_ends_the_agent(job: Job) -> None:
    session = job.join("fails", agent_log=job.directory / "fails.log")

    def loop() -> None:
        with session:
            next(session)
            raise ZeroDivisionError("no batch")

    with pytest.raises(ZeroDivisionError):
        loop()
    assert not is_running(agent_pid(session))
    log = (job.directory / "fails.log").read_text()
    assert "ZeroDivisionError: no batch" in log
    state = job.monitor.nodes()["fails"]
    assert not state.is_online
    assert "ZeroDivisionError: message withheld without share_log (test_client.py:" in repr(state)
    assert "no batch" not in repr(state)


@pytest.mark.slow
def test_a_session_that_ends_leaves_no_process(job: Job) -> None:
    with job.join("leaves") as session:
        next(session)
        pid = agent_pid(session)
    assert not is_running(pid)
    wait_until(lambda: not job.monitor.nodes()["leaves"].is_online, "its farewell")


LOOP = """
import os, sys, time
import numpy as np
import hetertrain
initial = {"w": np.zeros((2, 3)), "counter": np.zeros((), np.int64), "own": np.full(2, 7.0)}
with hetertrain.join("fleet", initial, local=("own",)) as session:
    next(session)
    if os.fork() == 0:  # A worker that lives on holds the pipe open.
        time.sleep(60)
        os._exit(0)
    print(session._agent._process.pid, flush=True)
    time.sleep(60)
"""


@contextmanager
def loop_process(job: Job, node: str) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Run a loop that computes for long in a process of its own; yield it and its agent's pid."""
    variables = {
        "HETERTRAIN_BROKER_PORT": str(job.broker.port),
        "HETERTRAIN_VEHICLE_NODE": node,
        "HETERTRAIN_STATE_DIRECTORY": str(job.directory / "state"),
    }
    loop = Forked(
        [sys.executable, "-c", LOOP],
        env=os.environ | variables,
        stdout=subprocess.PIPE,
        process_group=0,
    )
    try:
        assert loop.stdout is not None
        yield loop, int(loop.stdout.readline())
    finally:
        os.killpg(loop.pid, signal.SIGKILL)
        loop.wait(WAIT_SECONDS)


def test_the_agent_ends_after_a_loop_that_is_killed(job: Job) -> None:
    with loop_process(job, "orphan") as (loop, pid):
        loop.kill()
        loop.wait(WAIT_SECONDS)
        wait_until(lambda: not is_running(pid), "the agent's end")
        wait_until(lambda: not job.monitor.nodes()["orphan"].is_online, "its farewell")


@pytest.mark.slow
def test_a_loop_that_does_nothing_for_long_does_not_silence_its_agent(job: Job) -> None:
    with loop_process(job, "busy") as (loop, _):
        loop.send_signal(signal.SIGSTOP)
        seen: list[NodeState] = []

        def has_beaten() -> bool:
            state = job.monitor.nodes()["busy"]
            if not any(state is before for before in seen):
                seen.append(state)
            return len(seen) > 2

        wait_until(has_beaten, "heartbeats of the agent")
        assert seen[-1].is_online


@pytest.mark.slow
def test_ctrl_c_ends_a_loop_that_waits_though_its_agent_hangs(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "END_SECONDS", math.inf)
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler  # Else it would hang.
    session = job.join("hangs")

    def loop() -> None:
        with session:
            next(session)
            os.kill(agent_pid(session), signal.SIGSTOP)
            threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGINT)).start()
            next(session)

    with pytest.raises(KeyboardInterrupt):
        loop()
    assert not is_running(agent_pid(session))


@pytest.mark.slow
def test_a_secret_is_in_no_argument(job: Job) -> None:
    with job.join("secret", broker_username="me", broker_password="hunter2") as session:
        next(session)
        assert b"hunter2" not in Path(f"/proc/{agent_pid(session)}/cmdline").read_bytes()
        assert b"hunter2" in Path(f"/proc/{agent_pid(session)}/environ").read_bytes()


@pytest.mark.slow
def test_an_aggregator_takes_either_a_task_or_a_model(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "hetertrain", "aggregator", "--job", "x"]
    found = run_program(command, cwd=tmp_path)
    assert found.returncode == 2
    assert "--initial-model" in found.stderr
