"""No size, count or number that a node receives makes it grow, wait or delete without a limit."""

from __future__ import annotations

import json
import math
import os
import zlib
from dataclasses import replace
from functools import partial

import httpx2
import numpy as np
import pytest

from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_core.base.errors import ControlError, CredentialError, FrameError, LayoutError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.identity.control import ControlClient
from hetertrain_core.identity.issued import verify_enrolment
from hetertrain_core.learning.policy import SYNC_PRESETS, WEIGHT_PRESETS, JobConfig
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.description import ModelDescription
from hetertrain_core.protocol.exchanges.files import FileChunk
from hetertrain_core.protocol.exchanges.model_content import head_of, whole_content
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import Assignment, Begin, Invitation, ModelContent, NodeState
from hetertrain_core.protocol.model import Checkpoint, Model, model_digest
from hetertrain_core.protocol.private import PRIVATE
from hetertrain_core.protocol.transfer import Sender
from hetertrain_core.releases.files.downloads import Downloads
from hetertrain_core.releases.messages import Recall
from hetertrain_core.storage.model_cache import ModelCache
from hetertrain_core.storage.upgrade import prepare_gateway
from hetertrain_vehicle.releases.releases import Releases
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.nodes.assignments import choice, order
from tests.support.nodes.enrolment import URL, answer
from tests.support.nodes.files import NAME, uplink
from tests.support.nodes.publishers import FINGERPRINT
from tests.support.nodes.releases import make_release
from tests.support.nodes.signatures import check
from tests.support.nodes.virtual_agent import Data, Run
from tests.support.servers.relays import forget_proxies

LOG = silent_logger()
STATE = NodeState(node="car", job="job", cell="cloud", tier="t2", role="vehicle", is_online=True)


def fetching(folder):
    made = Downloads(folder, LOG)
    made.want([NAME])
    made.tick(uplink(), 0.0)
    return made


def chunk(start, size_bytes, file=NAME):
    return pack(FileChunk(file=file, start=start, size_bytes=size_bytes, payload=bytes(1000)))


def kept_bytes(folder):
    return sum(path.stat().st_size for path in folder.glob("*"))


def releases_of(folder):
    def run(do, then):
        do()
        then(0.0)

    settings = VehicleSettings(node="car", state_directory=folder, fleet_key=FINGERPRINT)
    downloads = Downloads(folder / "files", LOG)
    return Releases(settings, downloads, run, LOG), downloads


def test_a_download_does_not_grow_beyond_the_size_that_it_announces(tmp_path):
    made = fetching(tmp_path)

    for start in range(0, 50_000, 1000):
        made.take(chunk(start, 1500), 0.0)

    assert kept_bytes(tmp_path) == 1000


def test_a_vehicle_fetches_nothing_larger_than_a_package_unless_a_manifest_says_so(tmp_path):
    made = fetching(tmp_path)

    made.take(chunk(0, 1 << 30), 0.0)

    assert kept_bytes(tmp_path) == 0
    assert "may have" in made.failure
    assert not made.tick(uplink(), 60.0)

    made.expect({NAME: 1 << 30})

    assert made.tick(uplink(), 60.0)
    made.take(chunk(0, 1 << 30), 60.0)
    assert (kept_bytes(tmp_path), made.failure) == (1000, "")


@pytest.mark.parametrize(("size_bytes", "kept"), [(5050, 1000), (1 << 20, 0)])
def test_a_releases_download_is_no_larger_than_its_manifest_says(tmp_path, size_bytes, kept):
    made, downloads = releases_of(tmp_path)
    _, release, _ = make_release(tmp_path / "store", 1, num_bytes=5000)
    made.take(Assignment(node="car", number=1, releases=(pack(release),)))
    made.look("", 0.0)
    downloads.want(made.lacks)
    downloads.tick(uplink(), 0.0)

    downloads.take(chunk(0, size_bytes, made.lacks[0]), 0.0)

    assert kept_bytes(downloads.folder) == kept


def test_recalls_of_ever_new_jobs_fill_no_disk_and_keep_no_signed_release_out(tmp_path):
    made, _ = releases_of(tmp_path)
    for number in range(1, 5):
        recall = Recall(releases=tuple((f"job-{number}-{i}", NAME) for i in range(32)))
        made.take(Assignment(node="car", number=number, releases=(pack(recall),)))
        made.look("", 0.0)
    num_folders = len(list((tmp_path / "car" / "releases").iterdir()))

    _, release, _ = make_release(tmp_path / "store", 1)
    made.take(Assignment(node="car", number=5, releases=(pack(release),)))
    made.look("", 0.0)

    assert num_folders == 48
    assert made.lacks


def test_no_order_deletes_what_the_agent_did_not_write(tmp_path):
    folder = tmp_path / "car-1"
    names = ("jobs/saved/notes", "packages/saved/notes", "packages/notes.json", "files/notes")
    owners = [folder / name for name in names]
    for path in (*owners, *(folder / "jobs" / f"job-{i}" / "state.db" for i in range(9))):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    os.utime(owners[0].parent, (0, 0))

    choice(tmp_path).take(order(1, "job-0"))
    Downloads(folder / "files", LOG).want([])

    assert all(path.exists() for path in owners)
    assert len(list(folder.glob("jobs/job-*"))) == 8


def version(policy=SYNC_PRESETS["sap"], weights=WEIGHT_PRESETS["sap"], **more):
    config = JobConfig(**{"layout": "a"} | more, policy=policy, weights=weights, statistics={})
    return ModelContent(version=1, sync=None, base="", model="", size=1, integers=(), config=config)


@pytest.mark.parametrize(
    "hostile",
    [
        version(replace(SYNC_PRESETS["sap"], pace_seconds=math.nan)),
        version(replace(SYNC_PRESETS["sap"], budget_seconds=math.inf)),
        version(replace(SYNC_PRESETS["sap"], cut_seconds=math.nan)),
        version(weights=replace(WEIGHT_PRESETS["sap"], lag_exponent=-1e308)),
        version(run_id="x" * 65),
        version(num_nodes=-1),
    ],
)
def test_a_version_whose_configuration_is_out_of_bounds_is_refused(hostile):
    with pytest.raises(FrameError, match="config"):
        unpack(pack(hostile))


@pytest.mark.parametrize("seconds", [5e-324, 1e9])
@pytest.mark.parametrize("policy", sorted(SYNC_PRESETS))
def test_the_most_extreme_options_of_a_job_are_accepted(policy, seconds):
    times = ("sync_seconds", "sync_deadline_seconds", "cut_seconds", "pace_seconds")
    options = JobOptions(
        policy=policy, pace_steps=1 << 31, server_rate=100, **dict.fromkeys(times, seconds)
    )
    honest = version(options.sync_policy(), options.weight_policy())

    assert unpack(pack(honest)).config == honest.config


@pytest.mark.parametrize(
    ("shape", "start"),
    [([1 << 62], 0), ([1 << 20] * 2, 0), ([9] * 5000, 0), ([-1], 0), ([1], 1e400)],
)
def test_a_description_of_a_model_that_cannot_be_is_refused(shape, start):
    text = json.dumps([[["w", shape, "parameter", start, "", "<f4"]], {}])

    with pytest.raises(LayoutError):
        ModelDescription.from_bytes(zlib.compress(text.encode()))


def test_a_version_of_another_size_in_the_same_run_is_refused():
    node, config = uplink(), version(run_id="run").config
    held, other = (
        Model(Checkpoint(size, np.ones(size, np.float32), np.ones(0, np.int64)), config)
        for size in (4, 5)
    )
    node.hold(held)
    vector, integers = other.checkpoint.vector, other.checkpoint.integers
    whole = whole_content(head_of(other, digest=model_digest(vector, integers, "run")), vector)
    sender = Sender("cloud", 1, bytes(whole.part(0, len(whole))), 4096, 8, 0.0)

    heard = [node.received(topics.inbox("car"), pack(each), 0.0) for each in sender.due(0.0)]

    assert [event.reason for event in heard[-1].events] == ["frame_size"]
    assert node.model is held


def test_an_invitation_whose_number_no_heartbeat_could_repeat_is_refused():
    with pytest.raises(FrameError, match="number"):
        unpack(pack(Invitation(number=1 << 61, mode="rest")))


def test_a_gateway_starts_again_with_the_private_version_that_it_has_kept(tmp_path):
    config = version(replace(SYNC_PRESETS["sap"], name=PRIVATE)).config
    model = Model(Checkpoint(1, np.ones(4, np.float32), np.ones(0, np.int64)), config)
    cache = ModelCache(tmp_path / "model.frame", lambda write, _now: write(), LOG)
    cache.write(model, 0.0)

    prepare_gateway(tmp_path, 4096)

    assert cache.load().config == config


def test_a_heartbeat_that_proposes_an_unknown_tier_is_not_kept_to_end_a_gateway_later():
    made = Downlink("job", "cloud")

    made.received(topics.state("car", "job", "cloud"), pack(replace(STATE, proposed_tier="x")), 0.0)

    assert not made.nodes


def test_a_node_is_not_awaited_for_ever_because_it_names_a_long_period():
    made = Downlink("job", "cloud")
    frame = pack(replace(STATE, heartbeat_seconds=1e300))
    made.received(topics.state("car", "job", "cloud"), frame, 0.0)

    for now in np.arange(0.0, 20_000.0, 10.0):
        made.tick(now)

    assert not made.nodes


@pytest.mark.parametrize(
    "hostile", [answer() | {"role": "common"}, answer("../x"), answer(port=0), answer(host=None)]
)
def test_a_malformed_enrolment_is_refused(hostile):
    with pytest.raises(CredentialError, match="malformed"):
        verify_enrolment(hostile, fingerprint="", node="car-1", role="vehicle", key=None)


@pytest.mark.parametrize("parts", [iter(lambda: b" " * 65536, None), [b"[]"], [b"[" * 100_000]])
def test_an_answer_that_is_endless_or_no_object_is_refused(monkeypatch, parts):
    transport = httpx2.MockTransport(lambda _request: httpx2.Response(200, content=iter(parts)))
    forget_proxies(monkeypatch)
    monkeypatch.setattr(httpx2, "Client", partial(httpx2.Client, transport=transport))

    with ControlClient(URL) as client, pytest.raises(ControlError, match="answer_invalid"):
        client.request_as_node("/renewals", {})


def test_a_package_of_more_than_1040_mib_is_not_fetched(tmp_path):
    for size_bytes, kept in (((1040 << 20) + 1, 0), (1040 << 20, 1000)):
        made = fetching(tmp_path)
        made.pace({NAME: 4096})
        made.take(chunk(0, size_bytes), 0.0)
        assert kept_bytes(tmp_path) == kept


def test_no_file_of_more_than_4_gib_is_fetched_whatever_is_expected(tmp_path):
    made = Downloads(tmp_path, LOG)
    made.expect({NAME: 8 << 30})
    made.want([NAME])
    made.tick(uplink(), 0.0)

    made.take(chunk(0, (4 << 30) + 1), 0.0)

    assert kept_bytes(tmp_path) == 0


def test_a_version_over_the_size_limit_is_refused_when_it_is_announced(monkeypatch):
    monkeypatch.setattr("hetertrain_core.link.uplink.reassembly.MODEL_BYTES_MAX", 4096)
    begin = Begin(node="cloud", seq=1, size_bytes=4097, chunk_bytes=512, digest="x")

    heard = uplink().received(topics.inbox("car"), pack(begin), 0.0)

    assert [event.reason for event in heard.events] == ["frame_size"]


@pytest.mark.parametrize(
    ("content", "encoding"),
    [(b"{}" + b" " * 100, "identity"), (zlib.compress(b"{}"), "deflate")],
    ids=["long", "compressed"],
)
def test_a_valid_answer_is_refused_if_it_is_too_long_or_compressed(monkeypatch, content, encoding):
    headers = {"Content-Encoding": encoding}
    response = httpx2.Response(200, headers=headers, content=iter([content]))
    transport = httpx2.MockTransport(lambda _request: response)
    forget_proxies(monkeypatch)
    monkeypatch.setattr(httpx2, "Client", partial(httpx2.Client, transport=transport))

    with ControlClient(URL) as client, pytest.raises(ControlError, match="answer_invalid"):
        client.request_as_node("/renewals", {}, bytes_max=100)


def test_an_agent_checks_signatures_as_its_settings_say(tmp_path, monkeypatch):
    monkeypatch.setattr(VehicleSettings, "verifier", lambda _: check)

    assert Run(tmp_path, Data()).live(1.0).agent._driver.uplink.check is check
