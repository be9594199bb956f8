"""The control plane's side of ``job change --task``."""

from types import SimpleNamespace

import numpy as np
import pytest

from hetertrain._arrays import HEADLINE_KEY, write_initial
from hetertrain._sandbox.built_model import ORIGIN_KEY, origin_mark
from hetertrain._task.private import origin_of
from hetertrain_cloud.console.screens import job_form
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.jobs import note_change, order_to_nodes, wanted_jobs
from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from hetertrain_cloud.key_holder.key_holders import KeyHolders
from hetertrain_cloud.server.leader.orders import Orders
from hetertrain_cloud.store.checkpoints import BEST, checkpoint_path, write_model
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.messages import Assignment, JobOrder
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.releases.packages.packages import digest_of
from tests.support.builders import note_version
from tests.support.cloud.console import visit
from tests.support.cloud.control import code, enrol

PATH = "/api/v1/jobs/fleet"


def model(size, local=()):
    tensors = {name: np.zeros(size, np.float32) for name in ("w", *local)}
    return tensors, ParameterLayout.of(tensors, tensors, local)


def code_of(bench, name, size=2, local=()):
    """Store the two files of a dry run; return the options that name them."""
    tensors, layout = model(size, local)
    origin = origin_mark(f"{name}:Task", origin_of(digest_of(name.encode()), {}))
    file = bench.directory / "initial"
    write_initial(
        file, layout, {"w": tensors["w"]}, {ORIGIN_KEY: origin, HEADLINE_KEY: "[null, null]"}
    )
    files = {"package": name.encode(), "initial_model": file.read_bytes()}
    digests = {key: digest_of(content) for key, content in files.items()}
    bench.plane.files_directory.mkdir(parents=True, exist_ok=True)
    for key, content in files.items():
        (bench.plane.files_directory / digests[key]).write_bytes(content)
    return {"task": f"{name}:Task"} | digests


def begin(bench, **options):
    """Create a running job whose best version is 3; return a client."""
    client, folder = bench.client(), bench.directory / "jobs" / "fleet"
    body = {"name": "fleet", "specification": code_of(bench, "old") | options}
    assert client.post("/api/v1/jobs", json=body).is_success
    client.post(f"{PATH}/start")
    note_version(folder, 3)
    tensors, layout = model(2)
    checkpoint = Checkpoint(3, *layout.flatten(tensors))
    write_model(checkpoint_path(folder / BEST, 3), layout, checkpoint, {})
    return client


def change(client, specification):
    return client.put(
        PATH, json=specification, headers={"If-Match": client.get(PATH).headers["ETag"]}
    )


def told(bench):
    with bench.plane.database.read() as transaction:
        job = transaction.get(Job, "fleet")
    return order_to_nodes(job).state, wanted_jobs({}, [job])[0].task


def test_the_same_initial_model_has_the_same_digest(bench):
    assert len({code_of(bench, 'älter "\n\x7f\x01')["initial_model"] for _ in range(20)}) == 1


def test_nodes_rest_with_the_old_code_until_the_aggregator_has_the_new(bench):
    client = begin(bench)
    changed = change(client, code_of(bench, "new")).json()
    assert (changed["waiting_for"]["code"], changed["promoted"]) == ("code_changing", [3])
    assert told(bench) == ("paused", "old:Task")
    assert code(client.post("/api/v1/releases", json={"job": "fleet"})) == "code_changing"
    with bench.plane.database.begin() as transaction:
        transaction.get(Job, "fleet").assigned_code = 1
    assert told(bench) == ("running", "new:Task")
    assert client.get(f"{PATH}/versions/3").json()["task"] == "old:Task"


def test_vehicles_are_sent_the_new_code_before_the_order_to_train(bench):
    client, sent = begin(bench), []
    enrol(bench, client, ["car"])
    bench.plane.live.broker_error = ""
    link = SimpleNamespace(publish=lambda frames: sent.extend(unpack(f.frame) for f in frames))
    orders = Orders(bench.plane, link, SimpleNamespace(sign=None), Rollouts(bench.plane))
    change(client, code_of(bench, "new"))
    for number in range(3):
        orders.announce()
        orders.assign()
        if not number:
            with bench.plane.database.begin() as transaction:
                job = transaction.get(Job, "fleet")
                job.assigned_code = 1
                note_change(job, bench.plane.now())
    said = [
        each.state if isinstance(each, JobOrder) else each.jobs[0].task
        for each in sent
        if isinstance(each, JobOrder | Assignment)
    ]
    assert said == ["paused", "old:Task", "new:Task", "running"]


def test_a_tensor_that_does_not_fit_is_named_and_needs_a_new_generation(bench):
    client, wider = begin(bench), code_of(bench, "new", size=3)
    refused = change(client, wider)
    assert code(refused) == "model_unfit"
    assert "tensor 'w' has shape (2,), and (3,)" in refused.text
    assert told(bench) == ("running", "old:Task")
    assert change(client, wider | {"generation": 1}).is_success
    assert change(client, wider).json()["specification"]["generation"] == 1
    assert code(client.post(f"{PATH}/versions/3/rollback")) == "model_unfit"


def test_an_earlier_package_is_kept_and_its_initial_model_is_not(bench):
    client, old = begin(bench), code_of(bench, "old")
    change(client, code_of(bench, "new"))
    bench.clock.move(days=36_500)
    bench.plane.forget_files()
    assert [bench.plane.files.has(old[key]) for key in ("package", "initial_model")] == [
        True,
        False,
    ]


def test_a_private_job_takes_only_code_with_the_layout_of_its_plan(bench):
    bench.plane.key_holders = KeyHolders(None, bench.directory)
    private = {"privacy": {}}
    client = begin(bench, **private)
    refused = change(client, code_of(bench, "new", local=["v"]) | private)
    assert (code(refused), "'v'" in refused.text) == ("plan_bound", True)
    assert change(client, code_of(bench, "new") | private | {"generation": 1}).is_error
    examined = change(client, code_of(bench, "new") | private).json()
    assert examined["model_warnings"], "its package cannot be asked what is frozen"


def test_a_package_that_does_not_build_the_initial_model_is_refused(bench):
    client = begin(bench)
    wanted = code_of(bench, "old") | {"package": code_of(bench, "new")["package"]}
    assert code(change(client, wanted)) == "task_invalid"


@pytest.mark.parametrize("option", [{"stop_when": "mae < 1"}, {"headline_metric": "mae"}])
def test_a_change_that_would_fail_the_running_job_is_refused(bench, option):
    client = begin(bench)
    assert code(change(client, code_of(bench, "old") | option)) == "metrics_missing"


def test_a_budget_that_pays_for_no_turn_is_refused(bench):
    client = begin(bench, megabytes_per_month=1)
    wanted = code_of(bench, "old") | {"megabytes_per_month": 0.01}
    assert code(change(client, wanted)) == "budget_too_small"


def test_a_new_job_takes_uploaded_code_with_its_options_and_keeps_what_was_typed(bench):
    record = {"signals": ["Speed"], "rate": 5}
    client = begin(bench, evaluate_on_nodes=True, record=record, max_versions=9, generation=2)

    async def create(page):
        page.fill("Name of the job", "second")
        page.fill("Max versions", "50")
        page.fill("Job to copy", "fleet")
        await page.click("Create")

    visit(bench, job_form.NEW, create)
    first, second = (job["specification"] for job in client.get("/api/v1/jobs").json()["items"])
    assert second == first | {"max_versions": 50, "generation": 0}
