"""Each form of gateway relays what it should, and its relays outlast a failure of the disk."""

import json

import msgpack
import pytest

from hetertrain_core.base.errors import StoreError
from hetertrain_core.evaluation.evaluation import Result
from hetertrain_core.evaluation.messages import EvaluationPlan
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.files import FileChunk, FileRequest
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Assignment, Invitation
from hetertrain_core.releases.packages.packages import digest_of
from hetertrain_core.storage.store import Store
from hetertrain_core.storage.writer import WriterThreads
from hetertrain_core.transport import mqtt
from hetertrain_edge.assembly import RelayContext, Relays
from hetertrain_edge.relay import cell_assignments, saved_evaluation
from tests.support.nodes import gateway_forms
from tests.support.nodes.gateway import Gateway


@pytest.mark.parametrize("form", gateway_forms.FORMS)
def test_a_form_sends_and_stores_what_was_recorded(form):
    assert gateway_forms.record(form) == json.loads(gateway_forms.FILE.read_text())[form]


def start(directory):
    driver = Gateway(directory).driver
    relays = Relays(RelayContext(lambda: 0.0), driver)
    relays.recover(0.0, None)
    return driver, relays


def answer(driver, relays, cars):
    for car in cars:
        driver.uplink.evaluation.deliver(Result(node=f"car-{car}", metrics={"error": 0.5}))
        relays.tick(relays.looks_at)


def test_a_saved_result_is_written_once_and_outlasts_a_kill(tmp_path, monkeypatch):
    write, rewrites = saved_evaluation.write_whole, []
    monkeypatch.setattr(saved_evaluation, "write_whole", lambda *a: rewrites.append(write(*a)))
    driver, relays = start(tmp_path)
    answer(driver, relays, range(60))
    driver.store.abandon()
    assert len(rewrites) == 1
    assert len(start(tmp_path)[0].uplink.evaluation.unsent) == 60


def test_a_torn_result_costs_no_other(tmp_path):
    driver, relays = start(tmp_path)
    answer(driver, relays, range(3))
    driver.store.abandon()
    file = tmp_path / "evaluation" / saved_evaluation.FILE
    file.write_bytes(file.read_bytes()[:-5])
    driver, relays = start(tmp_path)
    answer(driver, relays, (3, 4))
    driver.store.abandon()
    kept = start(tmp_path)[0].uplink.evaluation.unsent.values()
    assert [each.node[4:] for each in kept] == list("0134")


def test_a_file_is_fetched_after_the_store_has_failed_and_recovered(tmp_path):
    driver, relays = start(tmp_path)
    driver._fail(StoreError("the disk is full"), 1.0)
    driver.tick(100.0)
    assert not driver.stores.failure
    asked = FileRequest(node="car", file=digest_of(b"new"), start=0, num_bytes=9, chunk_bytes=256)
    relays.take("south", mqtt.Received(topics.files("car", "edge"), pack(asked)), 101.0)
    relays.tick(101.0)
    chunk = FileChunk(file=asked.file, start=0, size_bytes=3, payload=b"new")
    relays.take("north", mqtt.Received(topics.inbox("edge"), pack(chunk)), 101.0)
    assert (tmp_path / "files" / asked.file).read_bytes() == b"new"


def test_a_gateway_follows_its_saved_invitation_and_leaves_none_that_0_8_cannot_read(tmp_path):
    driver, _ = start(tmp_path)
    driver.store.note("invitation", json.dumps({"number": 1, "mode": "turn", "left_out": ["a"]}))
    driver.close(0.0)
    driver, relays = start(tmp_path)
    assert driver.turns.left_out == {"a"}

    newer = Invitation(number=2, mode="turn", left_out=("b",), follows_loss=True)
    relays.take("north", mqtt.Received(topics.inbox("edge"), pack(newer)), 1.0)
    driver.close(1.0)
    driver, _ = start(tmp_path)
    assert driver.turns.left_out == {"b"}
    assert "follows_loss" not in driver.store.noted("invitation")


@pytest.mark.parametrize("is_overtaken", [False, True])
def test_an_order_that_a_full_disk_has_refused_is_saved_later(tmp_path, monkeypatch, is_overtaken):
    def refuse(*_):
        raise StoreError("the disk is full")

    _, relays = start(tmp_path)
    order = pack(Assignment(node="car", number=1))
    with monkeypatch.context() as full:
        full.setattr(cell_assignments, "write_whole", refuse)
        relays.take("north", mqtt.Received(topics.inbox("edge"), order), 0.0)
    if is_overtaken:  # Another gateway of the shard saves a newer one.
        order = pack(Assignment(node="car", number=2))
        cell_assignments.write_whole(tmp_path / "orders" / "car", (order,))
    relays.tick(cell_assignments.RETRY_SECONDS)
    assert (tmp_path / "orders" / "car").read_bytes() == order


def test_garbage_after_the_saved_results_does_not_cost_the_plan(tmp_path):
    plan = EvaluationPlan(description=digest_of(b"a layout"))
    (folder := tmp_path / "evaluation").mkdir()
    # After a power cut, some file systems show zeros for what was being appended.
    (folder / saved_evaluation.FILE).write_bytes(msgpack.packb([pack(plan)]) + bytes(20))
    assert start(tmp_path)[0].uplink.evaluation.plan == plan


def test_a_gateway_that_stops_with_many_files_to_write_closes_its_store(tmp_path):
    store = Store(tmp_path / "state.db")
    store.start(WriterThreads(lambda _done: None), 0.0)
    for _ in range(100):  # A depot writes two files for each renewal that the cloud answers.
        store.write_file(lambda: None, 0.0)
    store.note("last", "word")
    store.close(0.0)
    store = Store(tmp_path / "state.db")
    assert store.noted("last") == "word"
    store.close(0.0)
