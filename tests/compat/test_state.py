"""Jobs, gateways and vehicles open the folders that earlier releases wrote, and no others."""

import json
import shutil
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import count

import numpy as np
import pytest

from hetertrain._arrays import layout_of_arrays, load_initial
from hetertrain_cloud.aggregator.job_folder import prepare_job
from hetertrain_cloud.aggregator.replay import replay
from hetertrain_cloud.store.checkpoints import STRATEGY, CheckpointStore, read_model
from hetertrain_cloud.store.history import JobHistory
from hetertrain_core import codec
from hetertrain_core.aggregation.gate import Gate
from hetertrain_core.base.errors import FormatError, StoreError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.link_events import FrameRefused
from hetertrain_core.protocol.messages import UpdateOutcome, Verdict
from hetertrain_core.storage.inbox import Inbox
from hetertrain_core.storage.model_cache import ModelCache
from hetertrain_core.storage.notes import seal
from hetertrain_core.storage.outbox import Outbox
from hetertrain_core.storage.store import Store
from hetertrain_core.storage.upgrade import old_codec, prepare_gateway, prepare_vehicle
from hetertrain_core.storage.upgrade.old_frames import OldFrame, recode
from hetertrain_core.storage.vector_file import VectorFile
from hetertrain_edge.updates.backlog import Backlog
from hetertrain_edge.updates.forwarding import SavedResidual
from hetertrain_edge.updates.gateway import Gateway
from hetertrain_edge.updates.saved_config import SavedConfig
from hetertrain_edge.updates.traffic import MonthTraffic
from hetertrain_vehicle.driver.saved_progress import SavedProgress
from tests.support.builders import make_aggregator
from tests.support.compat.old_fleet import NODES, OldFleet, query, queued
from tests.support.compat.releases import extract
from tests.support.compat.stored import (
    LAST,
    OLDEST,
    RELEASES,
    dump,
    execute,
    files,
    is_killed,
    unpacked,
)
from tests.support.compat.stored_job import JOB, aggregator, layout, opened, replayed_to
from tests.support.nodes.conversation import Conversation, content_of
from tests.support.waiting import wait_until

PREPARE = {
    JOB: lambda folder: prepare_job(folder, layout()),
    "edge-1": lambda folder: prepare_gateway(folder, 4096),
    "car-1": lambda folder: prepare_vehicle(folder, None, 4096),
}
LOG = silent_logger()


def lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def read_digests(job):
    """Return the digest of each version; the history has no row for the initial one."""
    initial = read_model(job / "checkpoints/version-00000000.safetensors", layout())
    return {0: initial.digest()} | {r["version"]: r["digest"] for r in JobHistory(job).after(0)}


@pytest.fixture
def oldest(tmp_path):
    return unpacked(OLDEST, tmp_path / "oldest")


@pytest.fixture(params=RELEASES)
def root(request, tmp_path):
    return unpacked(request.param, tmp_path)


@pytest.mark.variations
def test_a_job_goes_on_from_its_newest_version_in_the_same_run(root):
    machine, history = aggregator(root), JobHistory(root / JOB)

    newest = history.row(history.newest())
    assert machine.checkpoint.digest() == newest["digest"]
    assert machine.gate.run_id == history.row(1)["run_id"]
    assert all((node, seq) in machine.seen for node, seq, *_ in newest["contributions"])
    assert replay(root / JOB, layout()).is_clean
    for path in (root / JOB).rglob("*.safetensors"):
        if path.parent.name == STRATEGY:
            version = int(path.stem.removeprefix("version-"))
            assert (
                CheckpointStore(path.parents[1], layout()).first_between(version, version + 1).state
            )
        else:
            read_model(path, layout())


def test_the_history_is_whole(oldest):
    versions, metrics = (lines(oldest / JOB / f"{name}.jsonl") for name in ("versions", "metrics"))
    refusal = {"number": 3, "at": 2.0, "first_at": 1.0, "count": 2, "node": "car-1", "limit": 64}
    line = json.dumps(refusal | {"reason": "lineage"})
    (oldest / JOB / "refusals.jsonl").write_text(f"{line}\n{line[:20]}")
    aggregator(oldest)

    history = JobHistory(oldest / JOB)
    for row in versions:
        row["run_id"] = row.pop("lineage")
        assert row.items() <= history.row(row["version"]).items()
    assert [row["metrics"] for row in history.metrics()] == [row["metrics"] for row in metrics]
    assert refusal.items() <= history.refusals(9, reason="run_id")[0].items()


def test_an_old_journal_gives_each_version_bit_for_bit_and_the_open_one_too(oldest):
    job = oldest / JOB
    expected = [row["digest"] for row in lines(job / "versions.jsonl")]
    for path in [job / "versions.jsonl", *sorted(job.glob("checkpoints/version-*"))[1:]]:
        path.unlink()
    last_cut = "SELECT max(id) FROM records WHERE length(content) < 20"
    execute(job / "inbox.db", f"DELETE FROM records WHERE id >= ({last_cut})")
    aggregator(oldest)

    assert [row["digest"] for row in JobHistory(job).after(0)] == expected


@pytest.mark.parametrize(
    "damage",
    ["DELETE FROM records WHERE id > 9", "UPDATE records SET content = x'00' WHERE id = 1"],
)
def test_a_damaged_old_journal_begins_another_run(oldest, damage):
    for path in sorted(oldest.glob(f"{JOB}/checkpoints/version-*"))[1:]:
        path.write_bytes(b"torn")
    execute(oldest / JOB / "inbox.db", damage)

    assert aggregator(oldest).gate.run_id > JobHistory(oldest / JOB).row(1)["run_id"]


def test_another_task_converts_nothing(oldest):
    before = files(oldest)
    with pytest.raises(StoreError) as caught:
        prepare_job(oldest / JOB, layout_of_arrays({"w": np.ones(3)}))
    assert caught.value.code == "store_failed"
    assert files(oldest) == before


def test_a_vehicle_keeps_its_update_and_its_progress(root):
    ((_, seq),) = queued(root / "car-1", "pending")
    saved = OldFrame.read(next((root / "car-1").rglob("progress.frame")).read_bytes())
    prepare_vehicle(root / "car-1", "another-job", 4096)
    cloud = aggregator(root)

    with opened(root / "car-1" / JOB) as store:
        outbox = Outbox(store, 0)
        update = unpack(outbox.pending().content)
        progress = SavedProgress(outbox, "fleet", LOG).load(layout().digest)
        assert json.loads(store.noted("newest fleet"))["run_id"] == cloud.gate.run_id
    assert (update.seq, outbox.found_seq) == (seq, seq + 1)
    assert saved.payload.endswith(progress.delta.tobytes())
    assert not cloud.handle(update, 0.0).verdict.is_refusal
    assert cloud.handle(update, 0.0).verdict.outcome is UpdateOutcome.DUPLICATE
    assert cloud.handle(replace(update, seq=seq + 1, run_id="other"), 0.0).verdict.is_refusal


def test_a_gateway_keeps_its_updates_its_residual_and_its_traffic(root):
    folder, cloud = root / "edge-1", aggregator(root)
    keys, residual = queued(folder, "records"), (folder / "residual.frame").read_bytes()
    *_, num_bytes = json.loads((folder / "traffic.json").read_text()).values()
    prepare_gateway(folder, 4096)

    with opened(folder) as store:
        config = SavedConfig(store).load().config
        gate = replace(cloud.gate, layout=config.layout, run_id=config.run_id)
        machine = Gateway(gate=gate, policy=config.policy, weights=config.weights, version=0)
        in_flight = Backlog(store, 0, LOG, 1 << 20).recover(machine, 0.0)
        for content in (in_flight.content, *Inbox(store).since(0)):
            assert not cloud.handle(unpack(content), 0.0).verdict.is_refusal
    machine.handle(cloud.model(), 0.0)
    assert machine.gate == cloud.gate
    assert {*machine.waiting.updates, *machine.in_flight.keys} == keys
    _, vector = VectorFile(folder / "residual.frame", SavedResidual, LOG).load()
    assert residual.endswith(vector.tobytes())
    assert MonthTraffic(folder, LOG).num_bytes == num_bytes > 0


@pytest.mark.variations
@pytest.mark.parametrize("commit", RELEASES[2:])
@pytest.mark.parametrize("folder", ["edge-1", f"car-1/{JOB}", f"car-2/{JOB}"])
def test_a_node_keeps_the_version_that_it_was_given(commit, folder, tmp_path):
    root = unpacked(commit, tmp_path)
    prepare_gateway(root / "edge-1", 4096)
    for car in ("car-1", "car-2"):
        prepare_vehicle(root / car, "fleet", 4096)

    kept = ModelCache(root / folder / "model.frame", pytest.fail, LOG).load().checkpoint

    if (commit, folder) == ("6a62d9e", "edge-1") or commit == "33e40674":
        # This node has added a delta in float32, so it holds the version up to rounding.
        assert kept.vector.tobytes() in (root / folder / "model.frame").read_bytes()
        exact = replayed_to(root, kept.version)
        np.testing.assert_allclose(kept.vector, exact.vector, rtol=0, atol=1e-10)
        kept = replace(kept, vector=exact.vector)
    assert kept.digest() == read_digests(root / JOB)[kept.version]


def test_an_old_copy_in_the_brokers_queue_does_not_settle_the_converted_update(oldest):
    (old,) = query(oldest / "car-1/outbox.db", "SELECT content FROM pending")
    talk = Conversation(0, 0.0)
    for outgoing in Conversation(0, 0.0).node.offer(5, old, 0.0).send:
        talk.down(talk.aggregator.received(outgoing.topic, outgoing.frame, 0.0))
    talk.up(talk.node.offer(5, content_of(5, 999), 0.0))
    talk.run(5)

    assert [verdict.outcome for verdict in talk.of(Verdict)] == [UpdateOutcome.MERGED]
    assert [refusal.reason for refusal in talk.of(FrameRefused)] == ["frame_version"]


def test_a_gateway_follows_a_job_to_a_model_of_another_size():
    cloud = make_aggregator()
    gate = Gate("other", cloud.gate.size + 1, 9, 64, cloud.gate.run_id)
    machine = Gateway(gate=gate, policy=cloud.policy, weights=cloud.weights, version=0)

    machine.handle(cloud.model(), 0.0)
    assert machine.gate == cloud.gate


@pytest.mark.parametrize("has_gone_on", [False, True])
def test_old_files_beside_a_later_store_are_taken_up_or_kept(oldest, has_gone_on):
    folder = oldest / "edge-1"
    num_updates = len(queued(folder, "records"))
    with opened(folder) as store:
        store.note("newest fleet" if has_gone_on else "next_seq", "5")
        store.commit(0.0)
    prepare_gateway(folder, 4096)

    path = folder / ("before-upgrade/inbox.db" if has_gone_on else "state.db")
    assert query(path, "SELECT count(*) FROM records") == [num_updates]


def test_a_damaged_old_outbox_is_kept_and_ends_no_start(oldest):
    (oldest / "car-1/outbox.db").write_bytes(b"torn" * 999)
    prepare_vehicle(oldest / "car-1", None, 4096)

    assert (oldest / "car-1/before-upgrade/outbox.db").read_bytes() == b"torn" * 999


@pytest.mark.slow
@pytest.mark.parametrize("part", PREPARE)
def test_a_conversion_survives_a_kill_at_each_step(oldest, tmp_path, part):
    def converted(folder):
        PREPARE[part](folder)
        stores = {str(path.relative_to(folder)): dump(path) for path in folder.rglob("*.db")}
        return files(folder) | stores

    expected = converted(shutil.copytree(oldest / part, tmp_path / "undisturbed"))
    for step in count():
        folder = shutil.copytree(oldest / part, tmp_path / "killed")
        if not is_killed(partial(PREPARE[part], folder), step):
            break
        assert converted(folder) == expected, step
        shutil.rmtree(folder)
    assert step > 10


def later_folder(path):
    path.write_text(seal("hetertrain-state-99"))


def later_schema(path):
    execute(path, "PRAGMA user_version = 99")


def later_checkpoint(folder):
    path = max(folder.glob("version-*"))
    path.write_bytes(path.read_bytes().replace(b"hetertrain-2", b"hetertrain-9"))


def later_vector(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(OldFrame(99, {}, b"\1").packed())


@pytest.mark.parametrize(
    ("part", "name", "change"),
    [
        *((part, "format", later_folder) for part in PREPARE),
        (JOB, "checkpoints", later_checkpoint),
        (JOB, "inbox.db", later_schema),
        (JOB, "state.db", later_schema),
        ("edge-1", "inbox.db", later_schema),
        ("edge-1", "state.db", later_schema),
        ("edge-1", "residual.frame", later_vector),
        ("car-1", "outbox.db", later_schema),
        ("car-1", f"{JOB}/progress.frame", later_vector),
    ],
)
def test_later_state_is_refused_by_name_and_left_untouched(oldest, part, name, change):
    change(oldest / part / name)
    before = files(oldest)

    with pytest.raises(FormatError, match=rf"{part}\S* has .*9"):
        PREPARE[part](oldest / part)
    assert files(oldest) == before


def test_another_programs_store_is_left_untouched(tmp_path):
    execute(tmp_path / "state.db", "CREATE TABLE theirs (value)")
    before = files(tmp_path)

    with pytest.raises(FormatError, match="schema 0"):
        Store(tmp_path / "state.db")
    assert files(tmp_path) == before


def test_damage_is_not_taken_for_a_later_release(tmp_path):
    (tmp_path / "format").write_text(seal("hetertrain-state-3")[:-1] + "7")
    (tmp_path / "model.frame").write_bytes(OldFrame(18, {}, b"\1").packed()[:-1] + b"\3")
    prepare_gateway(tmp_path, 4096)


def test_counts_that_cannot_be_read_are_not_overwritten(tmp_path):
    (tmp_path / "traffic.json").write_text('{"weeks": []}')
    MonthTraffic(tmp_path, LOG).save(0.0)

    assert (tmp_path / "traffic.json.damaged").read_text() == '{"weeks": []}'


def test_each_old_payload_is_read_exactly_and_stays_small(oldest):
    with closing(np.load(oldest / "payloads.npz")) as samples:
        for name in (name for name in samples if name.startswith("payload")):
            old, vector = samples[name].tobytes(), samples[name.replace("payload", "vector")]
            assert old_codec.decode(old).tobytes() == vector.tobytes(), name
            new = recode(vector, len(old))
            assert len(new) <= max(3 * len(old), 4096)
            error = codec.decode(new, vector.size) - vector
            assert np.linalg.norm(error) <= 0.01 * np.linalg.norm(vector), name


def test_old_model_files_keep_their_meaning(oldest):
    arrays, initial = load_initial(oldest / "initial.safetensors")
    assert initial == layout_of_arrays(arrays, ["out"], ["mask"])
    tensors = dict(sorted(arrays.items()))
    tied = ParameterLayout.of(tensors, {"in"}, (), {"mask": arrays["mask"]}, {"out": "in"})
    assert read_model(oldest / "tied.safetensors", tied).vector.tolist() == [0, 1, 2]


@pytest.mark.slow
@pytest.mark.broker
@pytest.mark.parametrize(
    "commit", [*(pytest.param(each, marks=pytest.mark.soak) for each in RELEASES[:-1]), LAST]
)
def test_an_upgraded_fleet_delivers_what_was_queued_and_trains_on(commit, tmp_path):
    fleet = OldFleet(tmp_path)
    try:
        # Since 0.3.0, vehicles on a plateau rest, and would leave nothing in their queues.
        fleet.set_up(extract(commit), **({"pacing": "fixed"} if commit in RELEASES[2:] else {}))
        fleet.train("exact")
        fleet.strand()
        installed = fleet.installed()
        keys = set().union(
            *(queued(fleet.folder(n), "records" if n == "edge-1" else "pending") for n in NODES)
        )
        fleet.upgrade()
        fleet.start_gateway("exact")
        fleet.start_vehicles()

        def has_all_and_more():
            merged = {(n, seq) for row in fleet.versions() for n, seq, *_ in row["contributions"]}
            return keys <= merged and dict(sorted(merged)).items().isdisjoint(keys)

        wait_until(has_all_and_more, "the queued updates, and a new one of each vehicle")
        wait_until(lambda: "training" in fleet.run("node", "list", "--json"), "heartbeats")
    finally:
        fleet.stop()
    assert fleet.installed() == installed
    assert len({row["run_id"] for row in fleet.versions()}) == 1
    assert replay(tmp_path / "cloud" / JOB, layout()).is_clean
    for name in ("cloud", *NODES):
        assert not [
            word for word in ("damaged", "unusable", "Traceback") if word in fleet.logs(name)
        ]
