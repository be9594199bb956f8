"""A vehicle's part in a private evaluation: what it agrees to, fetches, runs and shows."""

import json
import queue
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import msgpack
import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from hetertrain_cloud.key_holder.holder import KeyHolder, PlanLimits
from hetertrain_core.privacy.evaluation import Evaluation
from hetertrain_core.privacy.plan import Scope, make_terms
from hetertrain_core.privacy.records import sha256
from hetertrain_core.privacy.statistics import Column
from hetertrain_core.protocol.exchanges.queries import EVALUATION_REPEAT_SECONDS, Question, Reply
from hetertrain_core.protocol.frames import pack, unpack_as
from hetertrain_core.protocol.private import PRIVATE_NEED
from hetertrain_core.releases.packages import packages
from hetertrain_core.storage.ledger import MemoryLedger
from hetertrain_vehicle.queries import answering, measuring
from hetertrain_vehicle.queries.evaluations import ReadyEvaluation
from hetertrain_vehicle.queries.queries import Answered, AnsweringProcess
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.machine.kernels import needs_sandbox
from tests.support.nodes.evaluating import Evaluator
from tests.support.waiting import WAIT_SECONDS, wait_until

TASK = """
import torch
from pydantic import BaseModel
from hetertrain import Task


class Parameters(BaseModel):
    scale: float = 1.0


class Sum(Task):
    Parameters, local, shared = Parameters, ("own",), ("weight",)

    def model(self, node):
        model = torch.nn.Linear(1, 1)
        model.own = torch.nn.Parameter(torch.tensor(0.25 if node is None else 9.0))
        model.bias.data.fill_(0.5)
        return model

    def train_batches(self, node):
        self.held_out = float((node.data_directory / "x").read_text())
        return [torch.ones(1)]

    def evaluate(self, model, node):
        print("a task may print")
        value = model(torch.tensor([self.held_out])) + model.own
        return {"sum": self.parameters.scale * value.item(), "examples": int(self.held_out != 0)}

    examples = loss = optimizer = None
"""


class Cloud:
    """Asks one vehicle, and has its files."""

    def __init__(self, directory):
        self.directory, self.files, self.runs = directory, {}, []
        self.holder = KeyHolder(MemoryLedger(), PlanLimits())
        self.fleet_key, self.key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
        (directory / "sums.py").write_text(TASK)
        self.model, self.package = self.offer(b"weights"), self.publish(self.fleet_key)

    def offer(self, content):
        self.files[sha256(content)] = content
        return sha256(content)

    def publish(self, fleet_key):
        names = packages.name_publishers(1, {"anna": packages.public_bytes(self.key)}, fleet_key)
        code = packages.archive(self.directory / "sums.py")
        return self.offer(packages.publish(code, "anna", self.key, names))

    def vehicle(self, **given):
        fleet_key = packages.digest_of(packages.public_bytes(self.fleet_key))
        given = {"fleet_key": fleet_key, "allow_weak_sandbox": True} | given
        settings = VehicleSettings(node="car", state_directory=self.directory / "state", **given)
        (settings.directory / "data").mkdir(parents=True, exist_ok=True)
        return Evaluator(settings, self.files.get, lambda run, _: self.runs.append(run) or 1.0)

    def question(self, epsilon=1.0, **changed):
        asked = {"job": "sums", "version": 3, "model": self.model, "task": "sums:Sum"}
        asked |= {"package": self.package, "needs": (PRIVATE_NEED,), "seconds": 30}
        definition = Evaluation(**asked | changed, metric=Column(name="sum", low=0, high=20))
        scope = Scope(purpose="statistics", subject="q", digest=sha256(definition.encode()))
        terms = make_terms(scope, size=2, clip=definition.clip, epsilon=epsilon, reports=1)
        plan = self.holder.make_plan(terms).encoded
        return pack(Question(node="car", name="q", definition=definition.encode(), plan=plan))


@pytest.fixture
def cloud(tmp_path):
    return Cloud(tmp_path)


def reply_of(sent):
    (only,) = sent
    return unpack_as(Reply, only.frame)


def spent(vehicle):
    return len(vehicle.settings.privacy_budget().describe()["plans"])


def test_a_vehicle_fetches_model_and_package_answers_once_and_keeps_no_file(cloud):
    vehicle, question = cloud.vehicle(), cloud.question()
    first = reply_of(vehicle(question))
    assert first.report
    assert reply_of(vehicle(question)) == first
    assert (vehicle.fetched, len(cloud.runs), spent(vehicle)) == (
        [cloud.package, cloud.model],
        1,
        1,
    )
    assert list(vehicle.downloads.folder.iterdir()) == []
    assert vehicle.questions.evaluated_seconds == 30
    cloud.vehicle()  # Its start removes what a killed run has left.
    assert not list(vehicle.settings.directory.rglob("sums.py"))


@pytest.mark.parametrize(
    ("owner", "asked", "reason"),
    [
        ({"accept_jobs": ("other",)}, {}, "its owner accepts only other"),
        ({"job": "other", "task": "own.py"}, {}, "its owner has set another job"),
        ({"job": "sums"}, {}, "a loop of its own"),
        ({"fleet_key": None}, {}, "fleet_key is not set"),
        ({}, {"needs": ("cores >= 9999",)}, "the job needs"),
        ({}, {"package": "", "task": "/tmp/x.py:Sum"}, "a job names module:Class"),
        ({"key_holder_fingerprint": "0" * 64}, {}, "pinned another key holder"),
        ({"max_epsilon": 0.5}, {}, "its owner allows ε = 0.5"),
        ({"max_epsilon": 8}, {"epsilon": None}, "its owner allows ε = 8"),
    ],
)
def test_a_vehicle_that_would_not_answer_refuses_before_it_fetches(cloud, owner, asked, reason):
    pin = {"key_holder_fingerprint": cloud.holder.fingerprint} if "max_epsilon" in owner else {}
    vehicle = cloud.vehicle(**owner | pin)
    assert reason in reply_of(vehicle(cloud.question(**asked))).refusal
    assert (vehicle.fetched, cloud.runs, spent(vehicle)) == ([], [], 0)


@pytest.mark.parametrize(
    "changed",
    [{"model": "../privacy/ledger"}, {"package": "../data"}, {"job": "../x"}, {"seconds": 541}]
    + [{"task": task} for task in ("os:system", "../x.py:Task", "a\0:B")]
    + [{"needs": ["not a rule"]}],
)
def test_a_malformed_evaluation_is_refused_and_fetches_nothing(cloud, changed):
    vehicle, question = cloud.vehicle(), unpack_as(Question, cloud.question())
    fields = msgpack.unpackb(question.definition) | {"package": ""} | changed
    assert reply_of(vehicle(pack(replace(question, definition=msgpack.packb(fields))))).refusal
    assert (vehicle.fetched, cloud.runs, spent(vehicle)) == ([], [], 0)


def test_a_package_of_another_fleet_is_refused_at_no_cost(cloud):
    vehicle, foreign = cloud.vehicle(), cloud.publish(ec.generate_private_key(ec.SECP256R1()))
    assert "package refused" in reply_of(vehicle(cloud.question(package=foreign))).refusal
    assert (cloud.runs, spent(vehicle), vehicle.evaluations.lacks) == ([], 0, [])


def test_an_evaluation_runs_only_a_module_of_its_package(cloud):
    vehicle = cloud.vehicle()
    assert "not a module of" in reply_of(vehicle(cloud.question(task="numpy:A"))).refusal
    assert (cloud.runs, spent(vehicle)) == ([], 0)


def test_the_owners_own_task_is_evaluated_without_the_package(cloud):
    vehicle = cloud.vehicle(job="sums", task="own.py:Own")
    assert reply_of(vehicle(cloud.question())).report
    assert (vehicle.fetched, json.loads(cloud.runs[0].command[-1])["task"]) == (
        [cloud.model],
        "own.py:Own",
    )


def test_an_evaluation_waits_until_the_vehicle_may_train(cloud):
    vehicle = cloud.vehicle()
    vehicle.may_train = False
    assert (vehicle(cloud.question()), vehicle.fetched) == ((), [])
    vehicle.may_train = True
    assert reply_of(vehicle.work()).report


def test_an_evaluation_waits_until_the_vehicle_has_had_time_to_record(cloud):
    vehicle = cloud.vehicle()
    vehicle.new_jobs.add("sums")
    assert (vehicle(cloud.question()), spent(vehicle)) == ((), 0)
    vehicle.new_jobs.clear()
    assert reply_of(vehicle.work()).report


def test_an_evaluation_that_is_not_repeated_is_forgotten(cloud):
    vehicle = cloud.vehicle()
    vehicle.may_train = False
    vehicle(cloud.question())
    vehicle.may_train, vehicle.now = True, 2 * EVALUATION_REPEAT_SECONDS
    assert (vehicle.work(), vehicle.fetched, spent(vehicle)) == ((), [], 0)


def test_an_interrupted_evaluation_costs_nothing_and_is_taken_up_again(cloud):
    vehicle = cloud.vehicle()
    usual = vehicle.measure

    def drive_off(*_):
        vehicle.may_train, vehicle.measure = False, usual
        raise answering.InterruptionError

    vehicle.measure = drive_off
    assert (vehicle(cloud.question()) + vehicle.work(), spent(vehicle)) == ((), 0)
    vehicle.may_train = True
    assert reply_of(vehicle.work()).report
    assert vehicle.fetched == [cloud.package, cloud.model]


@pytest.mark.parametrize("is_interrupted", [False, True])
@pytest.mark.parametrize(
    ("program", "value"),
    [("print('[1.5, \"\"]')", 1.5), ("print('[[], 1]')", None), ("1 / 0", None), ("", None)],
)
def test_an_answer_takes_its_time_whatever_the_task_does(
    cloud, monkeypatch, program, value, is_interrupted
):
    clock, started, popen = SimpleNamespace(now=0.0), [], answering.subprocess.Popen

    def sleep(seconds):
        clock.now += seconds

    def wait(seconds):
        if program:
            started[0].wait(60)
        sleep(5.0 if is_interrupted else seconds)
        return is_interrupted

    def start(*arguments, **named):
        started.append(popen(*arguments, **named))
        return started[0]

    monkeypatch.setattr(
        answering, "time", SimpleNamespace(monotonic=lambda: clock.now, sleep=sleep)
    )
    monkeypatch.setattr(answering.subprocess, "Popen", start)
    command = sys.executable, "-c", program or "import time; time.sleep(600)"
    interrupt = SimpleNamespace(wait=wait, is_set=lambda: is_interrupted)
    arguments = command, interrupt, cloud.vehicle().settings, SimpleNamespace(seconds=30)
    if is_interrupted:
        with pytest.raises(answering.InterruptionError):
            answering.measure_apart(*arguments)
    else:
        assert answering.measure_apart(*arguments) == value
    assert clock.now == (7 if is_interrupted else 30)
    assert started[0].wait(60) is not None


@pytest.mark.slow
def test_an_interrupt_ends_the_tasks_process_and_gives_no_answer(cloud):
    vehicle, ended, mark = cloud.vehicle(), queue.Queue(), cloud.directory / "pid"
    program = f"import os, time; open({str(mark)!r}, 'w').write(str(os.getpid())); time.sleep(600)"
    question = unpack_as(Question, cloud.question(seconds=540))
    process = AnsweringProcess(vehicle.settings, ended.put)
    process.start(ReadyEvaluation(question, (sys.executable, "-c", program), 540))
    try:
        wait_until(lambda: mark.exists() and mark.read_text(), "the task's start")
    finally:
        process.interrupt()
    assert (ended.get(timeout=WAIT_SECONDS), spent(vehicle)) == (Answered(b""), 0)
    wait_until(lambda: not Path("/proc", mark.read_text()).exists(), "the task's end")


def version_file(cloud, frozen_bias=0.5):
    import torch
    from safetensors.torch import save

    from hetertrain._task import FROZEN_KEY, build_model, frozen_of, load_task
    from hetertrain._task.weights import PARAMETERS_KEY

    task = load_task(f"{cloud.directory / 'sums.py'}:Sum")
    model = build_model(task, None)
    model.bias.data.fill_(frozen_bias)
    metadata = {PARAMETERS_KEY: '{"scale": 2}', FROZEN_KEY: json.dumps(frozen_of(task, model))}
    return cloud.offer(save({"weight": torch.tensor([[3.0]])}, metadata))


@pytest.fixture
def forgets_task(monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    sys.modules.pop("sums", None)


@pytest.mark.usefixtures("forgets_task")
@pytest.mark.parametrize(
    ("data", "bias", "problem"),
    [("nan", 0.5, "sum is nan"), ("0", 0.5, "no held-out examples"), ("2", 7.0, "other frozen")],
)
def test_nan_no_examples_and_other_frozen_tensors_give_no_value(cloud, data, bias, problem):
    vehicle = cloud.vehicle(job="sums", task=f"{cloud.directory / 'sums.py'}:Sum")
    (vehicle.settings.directory / "data" / "x").write_text(data)
    vehicle.measure = lambda run, _: measuring.measure(
        measuring.MeasuringRequest(**json.loads(run.command[-1]))
    )
    with pytest.raises(measuring.TaskError, match=problem):
        vehicle(cloud.question(model=version_file(cloud, bias)))


@pytest.mark.slow
@needs_sandbox
@pytest.mark.usefixtures("forgets_task")
@pytest.mark.parametrize("is_in_reach", [True, False])
def test_the_released_model_is_measured_in_the_sandbox_with_the_jobs_parameters(cloud, is_in_reach):
    vehicle, found = cloud.vehicle(), []
    data = vehicle.settings.directory / "data" / "x"
    (cloud.directory / "x").write_text("2")
    (data.hardlink_to if is_in_reach else data.symlink_to)(cloud.directory / "x")

    def measure(run, _):
        done = subprocess.run(run.command, capture_output=True, check=True, timeout=300)
        found.extend(json.loads(done.stdout))

    vehicle.measure = measure
    vehicle(cloud.question(model=version_file(cloud), seconds=300))
    if is_in_reach:
        assert found == [2 * (3 * 2 + 0.5 + 0.25), ""]
    else:
        assert found[0] is None
        assert "outside the data directory" in found[1]


@pytest.mark.slow
@pytest.mark.parametrize("is_rename_blocked", [False, True])
def test_a_tasks_files_are_deleted_even_if_the_answering_process_is_killed(
    cloud, is_rename_blocked
):
    vehicle, ended = cloud.vehicle(), queue.Queue()
    folder = vehicle.settings.directory / "evaluation"
    (folder / "run" / "scratch").mkdir(parents=True)
    (folder / "run" / "scratch" / "rows").write_text("private")
    if is_rename_blocked:
        (folder / "ended" / "earlier").mkdir(parents=True)
    question = unpack_as(Question, cloud.question(seconds=540))
    program = "import os, signal; os.kill(os.getppid(), signal.SIGKILL)"

    AnsweringProcess(vehicle.settings, ended.put).start(
        ReadyEvaluation(question, (sys.executable, "-c", program), 540)
    )

    assert ended.get(timeout=WAIT_SECONDS).failure.startswith("exit code -9")
    assert is_rename_blocked or not (folder / "run").exists()
    wait_until(lambda: not any(folder.iterdir()), "the deletion")
