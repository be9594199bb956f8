"""The protocol's pages and test vectors, against the product and against an independent agent."""

from __future__ import annotations

import ast
import dataclasses
import hashlib
import json
import re
import typing
import zlib
from datetime import datetime, timedelta
from pathlib import Path

import msgpack
import numpy as np
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from pydantic import TypeAdapter

from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_core import codec
from hetertrain_core.aggregation.gate import Gate
from hetertrain_core.base.errors import FrameError, PayloadError
from hetertrain_core.codec.levels import write_block
from hetertrain_core.codec.payload import head, whole
from hetertrain_core.codec.planes import PlaneReplica, PlaneSource
from hetertrain_core.identity import signing
from hetertrain_core.identity.security import Signer, Verifier, load_or_make_key
from hetertrain_core.learning import moments
from hetertrain_core.learning.classes.shares import decode_shares, encode_shares
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.policy import SyncPolicy, WeightPolicy
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.protocol import (
    frames,
    messages,
    topics,
)
from hetertrain_core.protocol.description import ModelDescription
from hetertrain_core.protocol.events import SyncOrdered
from hetertrain_core.protocol.exchanges import renewal  # noqa: F401  # It registers its kinds of frames.
from hetertrain_core.protocol.exchanges.planes import segments_of
from hetertrain_core.protocol.model import Checkpoint, model_digest
from hetertrain_core.releases.files import difference
from hetertrain_core.releases.packages import packages
from hetertrain_tools.reference.messages import SPOKEN
from tests.support.cloud.control import Bench, control_plane
from tests.support.nodes import independent_agent as independent
from tests.support.paths import ROOT

PROTOCOL = (ROOT / "docs/reference/protocol.md").read_text(encoding="utf-8")
VECTORS = json.loads((ROOT / "docs/reference/protocol/vectors.json").read_text(encoding="utf-8"))
FRAMES = {vector["message"]: vector for vector in VECTORS["frames"]}
VALID_AT = datetime.fromisoformat(VECTORS["valid_at"])
unhex = bytes.fromhex


def each(key: str, name: str = "name"):
    return pytest.mark.parametrize("vector", VECTORS[key], ids=lambda vector: vector[name])


def rows(page: str, heading: str) -> list[list[str]]:
    """Return the cells of the tables under a heading, without their first two lines."""
    section = re.split(r"\n#+ ", page.partition(f"# {heading}\n")[2])[0]
    tables = re.findall(r"(?:^\|.*\n)+", section, re.MULTILINE)
    lines = [line for table in tables for line in table.splitlines()[2:]]
    return [[cell.strip(" `") for cell in line.split("|")[1:-1]] for line in lines]


def from_json(value: object) -> object:
    if isinstance(value, dict):
        if list(value) == ["bin"]:
            return unhex(value["bin"])
        return {int(k) if k.isdigit() else k: from_json(v) for k, v in value.items()}
    return [from_json(item) for item in value] if isinstance(value, list) else value


def test_each_message_that_a_vehicle_speaks_has_a_vector() -> None:
    assert FRAMES.keys() == SPOKEN.keys()


def test_the_page_has_the_topics_and_tiers() -> None:
    assert [row[0] for row in rows(PROTOCOL, "Topics")] == [
        topics.state("NODE", "JOB", "CELL"),
        topics.up("JOB", "CELL", "TIER", "NODE"),
        topics.files("NODE", "CELL"),
        topics.log("NODE"),
        topics.inbox("NODE"),
        topics.inbox("NODE", "CELL"),
        topics.down("JOB", "CELL", "TIER"),
        topics.sync("JOB", "CELL"),
        topics.order("JOB"),
        topics.jobs("NODE"),
        topics.CELLS,
        topics.presence("JOB", "CELL"),
        topics.probe("NODE", "CELL"),
    ]
    assert rows(PROTOCOL, "Tiers") == [
        [tier.name, *(f"{n:,}" for n in dataclasses.astuple(tier)[1:])] for tier in TIERS.values()
    ]


def test_the_independent_agent_imports_nothing_of_ours() -> None:
    tree = ast.parse(Path(independent.__file__).read_text(encoding="utf-8"))
    lines = [ast.unparse(n) for n in ast.walk(tree) if isinstance(n, ast.Import | ast.ImportFrom)]
    assert lines
    assert [line for line in lines if re.search("hetertrain|tests|importlib", line)] == []


@each("frames", "message")
def test_both_write_and_read_a_frame(vector: dict) -> None:
    number, header = vector["number"], from_json(vector["header"])
    payload, frame = unhex(vector["payload"]), unhex(vector["frame"])
    kind = frames.KINDS[number]
    message = TypeAdapter(kind).validate_python(header | {"payload": payload})

    assert kind.__name__ == vector["message"]
    assert frames.pack(message).hex() == vector["frame"]
    assert frames.unpack(frame) == message
    assert independent.write_frame(number, header, payload) == frame
    assert independent.read_frame(frame) == (number, header, payload)


@each("bad_frames")
def test_both_refuse_a_bad_frame(vector: dict) -> None:
    with pytest.raises(FrameError):
        frames.unpack(unhex(vector["frame"]))
    with pytest.raises(ValueError, match=r"start|length|digest"):
        independent.read_frame(unhex(vector["frame"]))


@pytest.mark.parametrize("name", [kind.__name__ for kind in typing.get_args(signing.Signable)])
def test_both_verify_a_signature(name: str, tmp_path: Path) -> None:
    frame, data = unhex(FRAMES[name]["frame"]), unhex(FRAMES[name]["signed"])
    pem = FRAMES[name].get("authority", VECTORS["authority"])
    (tmp_path / "authority.crt").write_text(pem)
    verifier, message = Verifier(tmp_path / "authority.crt", lambda: VALID_AT), frames.unpack(frame)
    signing.check_signature(message, "fleet", "cloud", verifier.check)
    assert signing.signed(message, "fleet", "cloud", lambda data: (data, b"")).signature == data

    header = independent.read_frame(frame)[1]
    _, who, place = next(row for row in rows(PROTOCOL, "Signatures") if name in row[0])
    place = place.replace("JOB", "fleet").replace("CELL", "cloud").replace("NODE", "car-1")
    signer = "car-1" if who == "the vehicle's name" else who.partition("`")[0]
    authority = x509.load_pem_x509_certificate(pem.encode())
    assert independent.signed_bytes(name, place, header) == data
    independent.verify(header, data, signer, authority, VALID_AT)
    with pytest.raises(ValueError, match="signature"):
        independent.verify(header, data + b"!", signer, authority, VALID_AT)


def test_both_verify_what_publishers_sign() -> None:
    names = ("Publishers", "TaskPackage", "Release")
    ours = [frames.unpack(unhex(FRAMES[name]["frame"])) for name in names]
    assert packages.check_package(ours[1], VECTORS["fleet_key"]) == ours[0]
    assert packages.check_release(ours[2], VECTORS["fleet_key"]) == ours[0]

    listed, package, release = (from_json(FRAMES[name]["header"]) for name in names)
    archive = hashlib.sha256(unhex(FRAMES["TaskPackage"]["payload"])).hexdigest().encode()
    bare, key = msgpack.packb(listed | {"signature": b""}), listed["keys"][release["publisher"]]
    assert hashlib.sha256(listed["fleet_key"]).hexdigest() == VECTORS["fleet_key"]
    for name, header, public, data in (
        ("Publishers", listed, listed["fleet_key"], b"hetertrain publishers\n" + bare),
        ("TaskPackage", package, key, b"hetertrain package\n" + archive),
        ("Release", release, key, b"hetertrain release\n" + release["manifest"]),
    ):
        assert data.hex() == FRAMES[name]["signed"]
        verifying = serialization.load_der_public_key(public)
        verifying.verify(header["signature"], data, independent.ECDSA)


def not_zero(vector: np.ndarray) -> list[list[float]]:
    return [[int(index), float(vector[index])] for index in np.flatnonzero(vector)]


def read_independently(payload: bytes, size: int) -> list[list[float]]:
    return sorted([i, value] for i, value in independent.decode(payload, size).items() if value)


@each("payloads")
def test_both_read_a_payload(vector: dict) -> None:
    payload, size = unhex(vector["payload"]), vector["size"]
    decoded = codec.parse(payload, size)
    assert not_zero(decoded.dense()) == vector["values"]
    assert read_independently(payload, size) == vector["values"]
    if decoded.floats is not None:
        assert b"".join(whole(decoded.floats)) == payload
    elif not decoded.scales and all(block.places is not None for block in decoded.blocks):
        # The others hold zstd frames, whose bytes may change.
        assert head(decoded) + b"".join(map(write_block, decoded.blocks)) == payload


@each("bad_payloads")
def test_both_refuse_a_bad_payload(vector: dict) -> None:
    with pytest.raises(PayloadError):
        codec.parse(unhex(vector["payload"]), vector["size"])
    with pytest.raises(ValueError, match=vector["name"].partition(":")[0]):
        independent.decode(unhex(vector["payload"]), vector["size"])


@pytest.mark.parametrize("budget", [30, 300, 2500, 6000, 12_000, None])
def test_the_independent_agent_reads_what_the_encoder_writes_today(budget: int | None) -> None:
    delta = np.random.default_rng(0).standard_t(2, 12_001).astype(np.float32)
    encoded = codec.encode(delta, budget)
    assert read_independently(encoded.payload, delta.size) == not_zero(encoded.decoded.dense())


@pytest.mark.parametrize("budget", [400, 2500])
def test_the_independent_agent_adds_what_the_encoder_writes_in_version_3(budget: int) -> None:
    model, delta = np.random.default_rng(0).standard_normal((2, 4010), np.float32)
    delta[:2000] /= 1000
    tensors = [codec.Tensor(2000), codec.Tensor(2000), codec.Tensor(10, is_statistic=True)]
    encoded = codec.encode(delta, budget, tensors=tensors, with_grids=True)
    theirs = independent.add(model.tolist(), encoded.payload)
    assert encoded.payload[0] == 3
    assert independent.floats(theirs) == encoded.decoded.applied_to(model).tobytes()


def test_both_rebuild_a_model_from_planes() -> None:
    sample = VECTORS["planes"]
    held, model = (np.frombuffer(unhex(sample[key]), "<f4") for key in ("held", "model"))
    source, ours, theirs = PlaneSource(model), PlaneReplica(held.copy()), []
    for segment, pairs in enumerate(sample["stages"]):
        stages = {stage: unhex(content) for stage, content in pairs}
        for stage, content in stages.items():
            assert source.read(stage, np.array([segment])) == content
            assert ours.write(stage, np.array([segment]), content)
        theirs += independent.rebuild(held[256 * segment :][:256].tolist(), stages.pop)
        assert not stages
    assert ours.is_done
    assert ours.vector.tobytes() == independent.floats(theirs) == model.tobytes()

    answer = frames.unpack(unhex(FRAMES["Planes"]["frame"]))
    assert source.read(answer.part[0], segments_of(answer.part)) == answer.payload


def test_a_summary_of_second_moments_is_what_the_page_describes() -> None:
    sample, header = VECTORS["summary"], FRAMES["FleetMoments"]["header"]
    content, exponents = unhex(sample["content"]), sample["exponents"]
    layout = ParameterLayout.from_plain(VECTORS["layout"]["tensors"], {"mask": np.zeros(2)})
    size = moments.summary_size(moments.plan_summary(layout.places))
    for packed in (content, moments.encode_summary(np.float32(sample["means"]))):
        assert list(zlib.decompress(packed, -zlib.MAX_WBITS)) == exponents
    assert [{0: 0, 255: None}.get(e, 2 ** (e - 127)) for e in exponents] == sample["values"]
    np.testing.assert_equal(moments.decode_summary(content, size), np.float32(sample["values"]))

    config = frames.unpack(unhex(FRAMES["ModelContent"]["frame"])).config
    terms = hashlib.blake2b(f"{config.run_id} {config.policy.parameters}".encode(), digest_size=8)
    assert terms.hexdigest() == config.terms_digest == header["terms"]


def test_class_shares_are_what_the_page_describes() -> None:
    sample, header = VECTORS["classes"], from_json(FRAMES["FleetClasses"]["header"])
    content = unhex(sample["content"])
    assert bytes(round(255 * share**0.5) for share in sample["shares"]) == content
    assert encode_shares(np.array(sample["shares"])) == content == header["shares"]["head.weight"]

    squares = [level**2 for level in content]
    assert [round(each / sum(squares), 6) for each in squares] == sample["values"]
    np.testing.assert_allclose(decode_shares(content), sample["values"], atol=1e-6)


def test_both_compute_the_digests() -> None:
    layout, model, plan = (VECTORS[key] for key in ("layout", "model", "plan"))
    ours = ParameterLayout.from_plain(layout["tensors"], {"mask": np.zeros(2)})
    assert ours.digest == independent.layout_digest(layout["tensors"]) == layout["digest"]

    described = unhex(VECTORS["description"])
    assert ModelDescription.from_bytes(described) == ModelDescription(ours, proximal_mu=0.1)
    assert json.loads(zlib.decompress(described)) == [layout["tensors"], {}, {"proximal_mu": 0.1}]

    run_id, vector, integers = model["run_id"], model["vector"], model["integers"]
    assert model_digest(np.float32(vector), np.int64(integers), run_id) == model["digest"]
    assert independent.model_digest(run_id, vector, integers) == model["digest"]

    assert frames.unpack(unhex(FRAMES["EvaluationPlan"]["frame"])).digest == plan["digest"]
    assert independent.plan_digest(FRAMES["EvaluationPlan"]["header"]) == plan["digest"]


@each("difference")
def test_both_add_a_difference_to_a_model_with_a_negative_zero(vector: dict) -> None:
    model, payload = VECTORS["model"], unhex(vector["payload"])
    ours = codec.parse(payload, len(model["vector"])).applied_to(np.float32(model["vector"]))
    theirs = independent.add(model["vector"], payload)
    assert model_digest(ours, np.int64(model["integers"]), model["run_id"]) == vector["digest"]
    assert independent.model_digest(model["run_id"], theirs, model["integers"]) == vector["digest"]


def test_both_unpack_a_file(tmp_path: Path) -> None:
    base, packed, file = (unhex(VECTORS["packed"][key]) for key in ("base", "packed", "file"))
    (tmp_path / "base").write_bytes(base)
    (tmp_path / "packed").write_bytes(packed)
    difference.unpack_file(tmp_path / "packed", tmp_path / "base", tmp_path / "file", len(file))
    assert (tmp_path / "file").read_bytes() == independent.unpack_file(packed, base) == file


class Cloud:
    """The product's aggregator with signatures, and its agents, in virtual time."""

    def __init__(self, bench: Bench, size: int) -> None:
        folder, authority, now = bench.directory, bench.plane.authority, bench.clock.now()
        key = load_or_make_key(folder / "own.key").public_key()
        issued = authority.issue_node("aggregator", None, key, now, timedelta(days=1))
        (folder / "own.crt").write_text(issued.pem)
        (folder / "ca.crt").write_text(authority.pem)
        sign = Signer(folder / "own.key", folder / "own.crt").sign
        check = Verifier(folder / "ca.crt", bench.clock.now).check
        self.link = Downlink("fleet", "cloud", sign=sign, check=check)
        self.machine = Aggregator(
            gate=Gate("layout", size, 1, 64, "run"),
            policy=SyncPolicy(sync_seconds=None),
            weights=WeightPolicy(),
            checkpoint=Checkpoint(0, np.zeros(size, np.float32), np.int64([3])),
        )
        self.agents: list[independent.Agent] = []
        self.now = 0.0
        self.carry(self.link.announce(self.machine.model(), self.now))

    def carry(self, ready) -> None:
        for item in ready.send:
            for agent in self.agents:
                if item.topic in agent.topics:
                    agent.receive(item.topic, item.frame)
        for event in ready.events:
            assert isinstance(event, messages.Message), event
            self.handle(event)

    def handle(self, event) -> None:
        ready = self.machine.handle(event, self.now)
        if ready.verdict:
            self.carry(self.link.answer(ready.verdict, self.now))
        if ready.sync:
            self.carry(self.link.begin_sync(ready.sync, self.now))
        if ready.new_version:
            self.carry(self.link.announce(ready.new_version.model, self.now))

    def run(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now += 1
            self.carry(self.link.tick(self.now))
            for agent in self.agents:
                agent.beat()
                while agent.outbox:
                    self.carry(self.link.received(*agent.outbox.pop(0), self.now))


def test_the_independent_agent_enrols_and_trains(tmp_path: Path) -> None:
    target = np.random.default_rng(0).normal(size=2500)
    with control_plane(tmp_path) as bench:
        cloud = Cloud(bench, target.size)
        first, *late = (
            independent.Agent(f"car-{i}", "fleet", "layout", bench.clock.now()) for i in range(2)
        )
        for agent in (first, *late):
            agent.enrol(bench.client(None), bench.claim(bench.client()))
    cloud.agents.append(first)
    cloud.run(5)
    for number in range(5):
        first.send_update(list(0.7 * (target - first.vector)), examples=100)
        if number == 2:  # A chunk is lost.
            del first.outbox[2]
            first.announce()
        cloud.run(3)
    cloud.agents += late  # It is given its model alone, window by window.
    cloud.run(10)
    cloud.handle(SyncOrdered())
    cloud.run(2)

    assert first.verdicts == ["merged"] * 5
    assert first.num_differences >= 5
    assert np.linalg.norm(target - cloud.machine.checkpoint.vector) < 0.05 * np.linalg.norm(target)
    for agent in cloud.agents:
        assert (agent.head["version"], agent.head["sync"]) == (5, 1)
        assert np.linalg.norm(target - agent.vector) < 0.05 * np.linalg.norm(target)
