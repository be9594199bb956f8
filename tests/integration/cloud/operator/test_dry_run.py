"""``job create`` and ``try`` take a task through its whole life before anything is sent."""

from __future__ import annotations

import argparse
import io
import re
import socket
import textwrap
import zipfile
from dataclasses import replace

import pytest
from safetensors.numpy import load_file

from hetertrain._sandbox import stages
from hetertrain._sandbox.dry_run import DryRun, DryRunStage, run_dry
from hetertrain._sandbox.task_process import INITIAL_MODEL
from hetertrain._task import Node
from hetertrain_cloud.client.parsing import as_sent
from hetertrain_cloud.operator.jobs import job_requests
from hetertrain_cloud.operator.releases import publishers
from hetertrain_core.base.errors import FindingsError, TaskError
from hetertrain_lab.trial.checks.dry_run import dry_run_findings
from tests.support.cloud.clients import stub_client
from tests.support.machine.kernels import at_python_start, needs_sandbox

pytestmark = needs_sandbox
slow = pytest.mark.slow

BASE = """
import os, pathlib, torch, hetertrain

class Base(hetertrain.Task):
    headline_metric, headline_direction = "error", "min"

    def model(self, node):
        return torch.nn.Linear(3, 1)

    def train_batches(self, node):
        return list(torch.randn(4, 8, 3))

    def examples(self, node):
        return 32

    def loss(self, model, batch):
        return model(batch).square().mean()

    def evaluate(self, model, node):
        return {"error": self.loss(model, torch.ones(2, 3))}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.1)

class Mine(Base):
"""
BRANCHES = """
class Net(torch.nn.Linear):
    def forward(self, x):
        if x.isnan().any():  # here
            x = x.nan_to_num()
        return super().forward(x)

def model(self, node):
    return self.Net(3, 1)

def inputs(self):
    return torch.zeros(2, 3)
"""
TOO_WIDE = """
def inputs(self):  # here
    return torch.zeros(2, 4)
"""


@pytest.fixture
def plan(tmp_path):
    def plan(body, **changes):
        """Write a task; return its rehearsal, and the place of the line that is marked."""
        (code := tmp_path / "code").mkdir()
        (data := tmp_path / "data").mkdir()
        text = BASE + textwrap.indent(body, "    ")
        (code / "mine.py").write_text(text)
        node = Node(id="car", data_directory=data)
        made = DryRun(task="mine:Mine", code=code, scratch=tmp_path / "scratch", node=node)
        line = text.partition("# here")[0].count("\n") + 1
        return replace(made, **changes), f"(mine.py:{line})"

    return plan


class Cloud:
    def __init__(self):
        self.sent = []

    def upload(self, content):
        self.sent.append(content.read_bytes())
        return "digest"

    def post(self, _path, body):
        return body | {"vehicles_eligible": 0}


@pytest.fixture
def create(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    publishers.Keys.here().add("anna")

    def create(cloud, made, **flags):
        unset = dict.fromkeys(("file", "priority", "initial_model", "publisher", "sample", "start"))
        given = {"name": "job", "parameters": {}, "task": f"{made.code / 'mine.py'}:Mine"}
        arguments = argparse.Namespace(**unset | given | flags)
        return as_sent(job_requests.create_job(stub_client(cloud), arguments)[0])

    return create


FROM_HUBS = """
def model(self, node):
    model = torch.nn.Linear(3, 1)
    model.load_state_dict(torch.hub.load_state_dict_from_url("file:///nowhere/line.pth"))
    return model

def examples(self, node):
    from huggingface_hub import hf_hub_download
    return int(pathlib.Path(hf_hub_download("our/net", "used.txt")).read_text())
"""


@slow
def test_hub_files_are_exactly_those_that_the_task_uses(plan, create, tmp_path, monkeypatch):
    import torch

    pytest.importorskip("huggingface_hub")
    commit, repository = "c" * 40, tmp_path / "hub" / "models--our--net"
    for folder in ("refs", "blobs", f"snapshots/{commit}", "../checkpoints"):
        (repository / folder).mkdir(parents=True)
    (repository / "refs" / "main").write_text(commit)
    for name in ("used.txt", "unused.txt"):
        (repository / "blobs" / name).write_text("32")
        (repository / "snapshots" / commit / name).symlink_to(f"../../blobs/{name}")
    torch.save(torch.nn.Linear(3, 1).state_dict(), tmp_path / "hub" / "checkpoints" / "line.pth")
    (tmp_path / "token").write_text("made-up")
    homes = {"HF_HOME": tmp_path, "TORCH_HOME": tmp_path, "HF_HUB_CACHE": tmp_path / "hub"}
    for name, value in (homes | {"HF_HUB_OFFLINE": 1}).items():
        monkeypatch.setenv(name, str(value))
    (made, _), cloud = plan(FROM_HUBS), Cloud()

    job = create(cloud, made, sample=made.node.data_directory, hub_files=True)

    assert zipfile.ZipFile(io.BytesIO(cloud.sent[0])).namelist() == [
        "mine.py",
        ".hetertrain/huggingface/models--our--net/refs/main",
        f".hetertrain/huggingface/models--our--net/snapshots/{commit}/used.txt",
        ".hetertrain/torch/hub/checkpoints/line.pth",
    ]
    assert "needs" not in job["specification"]


def test_a_token_in_the_code_is_not_sent_with_hub_files(plan, create):
    made, _ = plan(f"token = 'hf_{'x' * 34}'")
    with pytest.raises(TaskError, match=r"mine\.py.*token"):
        create(Cloud(), made, hub_files=True)


@slow
@pytest.mark.forks_tasks
def test_a_working_folder_sends_no_sample_state_or_password_of_an_index(plan, create, tmp_path):
    (made, _), cloud = plan("pass"), Cloud()
    (made.code / "mine.py").rename(tmp_path / "task.py")
    (made.node.data_directory / "trip.csv").touch()
    (tmp_path / "requirements.txt").write_text("-i https://anna:phrase@index.invalid\nnumpy")

    create(cloud, made, task=f"{tmp_path}:Mine")  # The publisher's keys are in that folder too.

    sent = zipfile.ZipFile(io.BytesIO(cloud.sent[0]))
    assert sent.namelist() == [".hetertrain/outline.json", "task.py", "requirements.txt"]
    assert sent.read("requirements.txt") == b"numpy\n"


READS_WITH_DATA = """
def examples(self, node):
    file = pathlib.Path(__file__).with_name("count.txt")
    return int(file.read_text()) if file.exists() else 32
"""


@slow
@pytest.mark.forks_tasks
def test_a_file_that_no_stage_misses_must_be_listed_too(plan, create):
    (made, _), cloud = plan(READS_WITH_DATA), Cloud()
    (made.code / "count.txt").write_text("32")

    with pytest.raises(FindingsError, match="--accept file_unlisted"):
        create(cloud, made)
    findings = dry_run_findings(f"{made.code / 'mine.py'}:Mine", {}, made.node)

    assert cloud.sent == []
    assert [each.code for each in findings if each.is_error] == ["file_unlisted"]


@slow
def test_a_secret_in_a_hubs_cache_is_not_sent(plan, create, tmp_path, monkeypatch):
    made, _ = plan("os.path.exists(os.environ['TORCH_HOME'] + '/hub/checkpoints/line.pth')")
    monkeypatch.setenv("TORCH_HOME", str(tmp_path))
    (tmp_path / "hub" / "checkpoints").mkdir(parents=True)
    (tmp_path / "hub/checkpoints/line.pth").symlink_to(publishers.Keys.here().folder / "anna.key")

    with pytest.raises(TaskError) as raised:
        create(Cloud(), made, hub_files=True)
    assert raised.value.code == "private_file"


def test_more_than_a_gibibyte_is_refused_before_any_code_runs(plan, create):
    made, _ = plan("raise SystemExit")
    (made.code / "task.py").write_text("PACKAGE_FILES = ['weights.bin']")
    with (made.code / "weights.bin").open("wb") as file:
        file.truncate(1 << 30)
    with pytest.raises(TaskError, match=r"more than 1024 MiB.*weights\.bin"):
        create(Cloud(), made, task=str(made.code), hub_files=True)


@slow
@pytest.mark.forks_tasks
def test_without_data_wrong_inputs_are_refused_and_a_rate_of_zero_is_warned_of(
    plan, create, capsys
):
    resting = "def optimizer(self, model):\n    return torch.optim.SGD(model.parameters(), 0)"
    made, place = plan(TOO_WIDE + resting)
    with pytest.raises(FindingsError, match="--accept export_failed"):
        create(Cloud(), made, accept=["split_unstable"])
    assert create(Cloud(), made, accept=["export_failed"])["specification"]["task"] == "mine:Mine"
    said = capsys.readouterr().err
    assert "warning: the learning rate of weight, bias was 0" in said
    assert "warning: accepted export_failed: the dry run failed to export" in said
    assert "warning: without --sample, the task was not tried on any data" in said
    assert place in said


@slow
@pytest.mark.forks_tasks
def test_inputs_of_the_wrong_width_are_refused_with_a_sample_and_nothing_is_sent(plan, create):
    (made, place), cloud = plan(TOO_WIDE), Cloud()
    with pytest.raises(TaskError, match=r"export.*inputs\(\).*\[2, 4\].*in training") as refusal:
        create(cloud, made, sample=made.node.data_directory)
    assert place in str(refusal.value)
    assert "--skip-export" in str(refusal.value)
    assert cloud.sent == []


@slow
@pytest.mark.forks_tasks
def test_a_release_metric_that_the_sample_does_not_give_is_refused(plan, create, tmp_path):
    (made, _), cloud = plan("pass"), Cloud()
    (file := tmp_path / "job.toml").write_text('release_metrics = ["error", "threshold"]')
    with pytest.raises(TaskError, match="has 'threshold', but evaluate returns error"):
        create(cloud, made, file=file, sample=made.node.data_directory, skip_export=True)
    assert cloud.sent == []


def test_a_private_job_can_need_only_its_headline_metric_in_a_release():
    def check(names, **options):
        wanted = {"release_metrics": names, **options}
        job_requests._check_release_metrics(wanted, None, is_private=True)

    check(["error"])
    check(["error"], headline_metric="error")
    for names, options in ((["error", "bias"], {}), (["bias"], {"headline_metric": "error"})):
        with pytest.raises(TaskError, match="name no other"):
            check(names, **options)


@slow
@pytest.mark.forks_tasks
def test_a_task_that_cannot_be_exported_is_sent_on_request(plan, create):
    made, _ = plan(TOO_WIDE)
    job = create(Cloud(), made, sample=made.node.data_directory, skip_export=True)
    assert job["specification"]["task"] == "mine:Mine"


@slow
def test_a_sound_task_passes_each_stage_and_its_initial_model_is_untrained(plan):
    made, _ = plan("""
cached = torch.nn.Linear(3, 1)
torch.nn.init.ones_(cached.weight)

def model(self, node):
    print("what it prints is no reply", end="")
    return self.cached

def inputs(self):
    return torch.zeros(1, 3)
""")
    shown = []
    found = run_dry(replace(made, private_origin="origin"), shown.append)
    assert (found.failure, found.findings, found.metrics) == ("", (), ("error",))
    assert shown == [stage for stage in DryRunStage if stage is not DryRunStage.CONVERT]
    assert (load_file(made.scratch / INITIAL_MODEL)["weight"] == 1).all()


@slow
@pytest.mark.forks_tasks
def test_a_local_table_of_the_nodes_own_size_passes_with_a_warning_about_the_release(plan):
    made, place = plan("""
local = ("columns",)

class Net(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x)[:, self.columns]

def model(self, node):  # here
    model = self.Net(3, 1)
    model.register_buffer("columns", torch.zeros(1 if node is None else 5, dtype=torch.int64))
    return model
""")
    found = run_dry(replace(made, private_origin="origin"))
    (warning,) = map(str, found.findings)
    assert (found.failure, found.metrics) == ("", ("error",))
    assert warning.endswith(f"have the shapes of model(None) {place}")


@slow
@pytest.mark.forks_tasks
def test_job_create_shows_each_phase_and_only_warns_of_what_it_cannot_prove(plan, create, capsys):
    made, place = plan("""
shared = ("1.*",)

def model(self, node):
    body = torch.nn.Linear(3, 9).requires_grad_(False)
    return torch.nn.Sequential(body, torch.nn.Linear(9, 2), torch.nn.Linear(2, 1))

def local_step(self, model, optimizer, batches, step):  # here
    (loss := self.loss(model, next(batches))).backward()
    if step.number == 9:  # The export must not depend on what the further steps leave.
        del model[1].bias
        raise SystemExit
    return loss

def evaluate(self, model, node):
    return {"error": 0.3}
""")
    assert create(Cloud(), made, sample=made.node.data_directory)["name"] == "job"
    said = capsys.readouterr().err
    frozen, ignored, lost = re.findall("warning: (.*)", said)
    assert "leaves out the trainable tensors 2.weight, 2.bias" in frozen
    assert "the same error (0.3) for other weights" in ignored
    assert lost.startswith("7 of 7 steps computed gradients for 1.weight, 1.bias")
    assert lost.endswith(place)
    assert re.search("(?s)Packing the.*Starting dry.*export.*Uploading the package.*initial", said)


FAULTS = {
    "train": (
        "def loss(self, model, batch):\n    return {}['speed']  # here",
        "KeyError: 'speed'",
        "data as a vehicle has it",
    ),
    "load new weights": (
        """
def local_step(self, model, optimizer, batches, step):
    optimizer.param_groups[0]["lr"] = [0.1][step.version]  # here
    return super().local_step(model, optimizer, batches, step)
""",
        "IndexError",
        "A version replaces",
    ),
    "restart": (
        "def examples(self, node):\n    os.mkdir('cache')  # here\n    return 32",
        "FileExistsError",
        "At each ignition",
    ),
    "evaluate": (
        "def evaluate(self, model, node):  # here\n    return {'mae': 1.0}",
        "headline_metric is 'error', but evaluate returns mae",
        "name one of these",
    ),
    "export": (BRANCHES, "depends on the values of a tensor", "torch.where"),
}


@pytest.mark.variations
@slow
@pytest.mark.forks_tasks
@pytest.mark.parametrize("stage", FAULTS)
def test_a_failure_names_its_stage_the_tasks_line_and_a_remedy(plan, stage):
    body, cause, remedy = FAULTS[stage]
    made, place = plan(body)
    found = run_dry(made)
    failure = found.failure or found.findings[-1].text
    assert failure.startswith(f"the dry run failed to {stage}: ")
    assert all(part in failure for part in (cause, place, remedy)), failure


@slow
@pytest.mark.forks_tasks
def test_a_file_that_differs_only_on_the_samples_values_is_refused(plan):
    made, _ = plan("""
class Net(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x) + (x == 0.5) * float(torch.compiler.is_exporting())

def model(self, node):
    return self.Net(3, 1)

def train_batches(self, node):
    return [torch.ones(8, 3)]

def loss(self, model, batch):
    return model(batch / 2).square().mean()

def inputs(self):
    return torch.zeros(2, 3)
""")
    last = run_dry(made).findings[-1]
    assert (last.code, last.severity) == ("export_failed", "error")
    assert "on real inputs from the task's batches, output 'output'" in last.text


@slow
@pytest.mark.forks_tasks
def test_a_sample_without_batches_names_the_method_that_gave_none(plan):
    made, place = plan("def train_batches(self, node):  # here\n    return []")
    assert place in run_dry(made).failure


@slow
@pytest.mark.forks_tasks
def test_a_download_at_build_time_is_told_to_go_into_the_package(plan):
    with socket.create_server(("127.0.0.1", 0)) as own:
        url = f"http://127.0.0.1:{own.getsockname()[1]}/weights.pt"
        body = f"def model(self, node):\n    torch.hub.load_state_dict_from_url({url!r})  # here"
        made, place = plan(body, node=None)
        failure = run_dry(made).failure
    assert all(part in failure for part in (place, "no network", "PACKAGE_FILES", "--hub-files")), (
        failure
    )


@slow
@pytest.mark.forks_tasks
def test_a_release_that_differs_from_the_vehicles_model_is_named(plan):
    made, place = plan("""
class Net(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x) + self.offset

def model(self, node):  # here
    net = self.Net(3, 1)
    net.offset = 0.0 if node is None else 5.0
    return net

def inputs(self):
    return torch.zeros(1, 3)

def export(self, model, directory):
    (directory / "model").write_text("converted")
""")
    found = run_dry(made)
    assert not found.failure
    assert all(part in str(found.findings[0]) for part in ("differs by up to 5", place))


@slow
@pytest.mark.forks_tasks
def test_a_machine_without_the_export_libraries_gets_a_warning(plan, monkeypatch, tmp_path):
    made, _ = plan("def inputs(self):\n    return torch.zeros(1, 3)", node=None)
    at_python_start(monkeypatch, tmp_path, "import sys; sys.modules['onnx_ir'] = None")
    found = run_dry(made)
    assert (found.task, found.failure) == ("mine:Mine", "")
    assert re.match("a release may fail.*onnx_ir is missing", found.findings[0].text)
    assert not found.findings[0].is_error


@slow
@pytest.mark.forks_tasks
def test_try_goes_on_with_data_outside_the_sandbox_and_still_checks_the_export(plan, tmp_path):
    (outside := tmp_path / "rows.txt").write_text("32")
    reads = f"def examples(self, node):\n    return int(open({str(outside)!r}).read())  # here"
    made, place = plan(reads + TOO_WIDE)
    sandbox, export = dry_run_findings(f"{made.code}/mine.py:Mine", {}, made.node)
    assert all(part in sandbox.text for part in ("only outside a sandbox", place, "data_directory"))
    assert (export.code, export.severity) == ("export_failed", "error")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ("time.sleep(3600)", "longer than 0.2 s (HERE:6)"),
        ("signal.setitimer(signal.ITIMER_REAL, 0); time.sleep(3600)", "longer than 0.2 s"),
        ("os.kill(os.getpid(), signal.SIGKILL)", "ended by a signal (Killed)"),
    ],
)
@pytest.mark.forks_tasks
def test_a_stage_that_hangs_or_dies_is_named(tmp_path, monkeypatch, statement, reason):
    (file := tmp_path / "staged.py").write_text(f"""import os, signal, time
from hetertrain._sandbox.stages import serve
def work(stages):
    stages.answer(7)
    stages.begin("second")
    {statement}
serve(work)
""")
    at_python_start(monkeypatch, tmp_path, f"import sys; sys.path.append({str(tmp_path)!r})")

    def on_stage(_):  # The start may take long on a busy machine; this stage may not.
        if "setitimer" in statement:
            monkeypatch.setattr(stages, "monotonic", iter([float("inf")]).__next__)

    outcome = stages.run(None, "staged", {}, on_stage, seconds=0.2)
    assert (outcome.answer, outcome.stage, outcome.is_certain) == (7, "second", False)
    assert reason.replace("HERE", str(file)) in outcome.failure


@pytest.mark.variations
@pytest.mark.parametrize(
    "line",
    [
        "dbc_paths(Path(__file__).parent / 'car.dbc')",
        "open(Path(__file__).parent / 'car.dbc')",
        "__import__('fra' + 'mes')",
    ],
)
@pytest.mark.forks_tasks
def test_a_file_that_needs_its_neighbour_is_told_the_line_that_lists_it(tmp_path, line):
    imports = "from pathlib import Path; from hetertrain._data.logs.files import dbc_paths"
    (tmp_path / "task.py").write_text(f"{imports}; {line}")
    (tmp_path / "car.dbc").touch()
    (tmp_path / "frames.py").touch()
    (finding,) = dry_run_findings(str(tmp_path / "task.py"), {}, Node(id="car"))
    warning = finding.text
    assert finding.is_error
    assert f'PACKAGE_FILES = ["{"car.dbc" if "dbc" in line else "frames.py"}"]' in warning
    assert "__file__" not in warning


@slow
@pytest.mark.forks_tasks
def test_try_misses_an_unlisted_file_on_a_machine_without_a_sandbox_too(plan, monkeypatch):
    made, _ = plan("open(__file__.replace('mine.py', 'count.txt')).close()")
    (made.code / "count.txt").touch()
    monkeypatch.setattr("hetertrain_lab.trial.checks.dry_run.weaknesses", lambda **_: ["none"])

    findings = dry_run_findings(f"{made.code / 'mine.py'}:Mine", {}, Node(id="car"))

    (error,) = (each for each in findings if each.is_error)
    assert 'PACKAGE_FILES = ["count.txt"]' in error.text


COUNTS = """
count = 0

def local_step(self, model, optimizer, batches, step):  # here
    self.count += 1
    optimizer.param_groups[0]["lr"] = self.count / 100
    return super().local_step(model, optimizer, batches, step)
"""
DECLARES = """
def state_dict(self):
    return {"count": self.count}

def load_state_dict(self, state):
    self.count = state["count"]

def optimizer(self, model):
    self.decay = torch.optim.lr_scheduler.StepLR(super().optimizer(model), 9)
    return self.decay.optimizer
"""


@slow
@pytest.mark.forks_tasks
def test_a_counter_that_restarts_the_schedule_at_each_ignition_is_named(plan):
    made, place = plan(COUNTS, exports=False)
    (warning,) = (str(each) for each in run_dry(made).findings if not each.is_error)
    assert "restarts at each ignition" in warning
    assert warning.endswith(place)


@slow
@pytest.mark.forks_tasks
def test_the_dry_run_lists_the_state_that_was_declared_or_found(plan, capsys):
    found = run_dry(plan(COUNTS + DECLARES, exports=False)[0])
    assert (found.failure, found.findings) == ("", ())
    assert "count (declared), task.decay (StepLR, found)" in capsys.readouterr().err


@slow
@pytest.mark.forks_tasks
@pytest.mark.parametrize("changes", [{}, {"node": None}])
def test_an_optimizer_method_that_returns_a_dict_is_named_with_its_line(plan, changes):
    body = "def optimizer(self, model):  # here\n    return {'optimizer': super().optimizer(model)}"
    made, place = plan(body, exports=False, **changes)
    found = run_dry(made)
    text = found.findings[0].text if changes else found.failure
    assert "optimizer returned dict" in text
    assert place in text


@slow
@pytest.mark.forks_tasks
def test_a_schedule_in_evaluate_and_the_export_of_an_untrained_copy_are_named(plan):
    made, place = plan("""
def model(self, node):
    import copy
    self.average = copy.deepcopy(model := super().model(node))
    return model

def optimizer(self, model):
    self.sgd = super().optimizer(model)
    return self.sgd

def evaluate(self, model, node):
    self.sgd.param_groups[0]["lr"] /= 2
    return super().evaluate(model, node)

def export(self, model, directory):  # here
    super().export(self.average, directory)
""")
    schedule, export = (str(each) for each in run_dry(made).findings if each.is_error)
    assert schedule.startswith("evaluate steps the learning rate's schedule")
    assert export.startswith("export writes untrained weights")
    assert export.endswith(place)


ONLY_ON_GPU = """
def loss(self, model, batch):
    assert os.environ.get("CUDA_VISIBLE_DEVICES") != "", "no CUDA GPUs are available"  # here
    return super().loss(model, batch)
"""


@slow
@pytest.mark.forks_tasks
def test_a_task_that_needs_a_gpu_is_refused_unless_its_job_does(plan, create, monkeypatch):
    def as_on_a_gpu(made):
        return replace(run_dry(made), device="cuda")

    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr("hetertrain_cloud.operator.jobs.task_package.run_dry", as_on_a_gpu)
    made, place = plan(ONLY_ON_GPU)
    (options := made.code.with_name("job.toml")).write_text('needs = ["gpu == true"]')

    with pytest.raises(FindingsError) as raised:
        create(cloud := Cloud(), made, sample=made.node.data_directory)
    assert "gpu_required" in str(raised.value)
    assert place in str(raised.value)
    assert cloud.sent == []

    create(cloud, made, sample=made.node.data_directory, file=options)
    assert cloud.sent
