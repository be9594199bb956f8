"""Files reach nodes over links that lose frames, through gateways, and over restarts."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import zstandard

from hetertrain_cloud.aggregator.file_service import FileService
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.base.errors import FrameError
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.files import CHUNK_BYTES_MAX, FileChunk, FileRequest
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.releases.files.downloads import Downloads
from hetertrain_core.releases.files.file_server import ANSWERS_MAX, FileServer
from hetertrain_core.releases.packages.packages import digest_of
from hetertrain_core.transport import mqtt
from hetertrain_edge.relay.cell_files import CellFiles
from tests.support.nodes.files import CONTENT, NAME, South, Wire, fetch, uplink


@pytest.fixture
def store(tmp_path: Path) -> Path:
    folder = tmp_path / "store"
    folder.mkdir()
    (folder / NAME).write_bytes(CONTENT)
    return folder


@pytest.mark.parametrize("loss", [0.0, 0.3])
def test_a_file_arrives_whole_over_a_link_that_loses_frames(
    tmp_path: Path, store: Path, loss: float
) -> None:
    wire, node = Wire(loss), uplink()
    made = Downloads(tmp_path / "car", silent_logger())
    made.want([NAME])
    fetch(made, node, FileServer(store, wire.publish), wire)
    path = made.find(NAME)
    assert path is not None
    assert path.read_bytes() == CONTENT
    if not loss:
        assert wire.num_bytes < 1.01 * len(CONTENT)


def test_a_download_goes_on_after_a_restart_and_starts_again_where_the_disk_has_spoilt_it(
    tmp_path: Path, store: Path
) -> None:
    wire, node = Wire(), uplink()
    server = FileServer(store, wire.publish)
    first = Downloads(tmp_path / "car", silent_logger())
    first.want([NAME])
    fetch(first, node, server, wire, rounds=20)
    assert 0.3 < first.share(NAME) < 0.9
    second = Downloads(tmp_path / "car", silent_logger())
    second.want([NAME])
    fetch(second, node, server, wire)
    assert wire.num_bytes < 1.01 * len(CONTENT)

    (tmp_path / "car" / NAME).unlink()
    (tmp_path / "car" / f"{NAME}.part").write_bytes(bytes(500_000))
    third = Downloads(tmp_path / "car", silent_logger())
    third.want([NAME])
    fetch(third, node, server, wire)
    assert (tmp_path / "car" / NAME).read_bytes() == CONTENT


@pytest.mark.parametrize("cell", ["cloud", "edge"])
def test_files_are_still_served_after_a_broker_has_refused_many_answers(
    tmp_path: Path, store: Path, cell: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    wire = South()
    if cell == "cloud":
        monkeypatch.setattr(mqtt, "Connection", lambda *_: wire)
        handle = FileService(CloudSettings(state_directory=tmp_path), store)._take
    else:
        files = CellFiles(store, uplink(cell), South(), wire, silent_logger())
        handle = partial(files.handle_south, now=0.0)
    request = pack(FileRequest(node="car", file=NAME, start=0, num_bytes=256, chunk_bytes=256))

    for _ in range(ANSWERS_MAX + 1):
        handle(mqtt.Received(topics.files("car", cell), request))
        answers = wire.take()
        assert len(answers) == 1
        handle(mqtt.Denied("publish", "Quota exceeded", answers[0].token, is_fault=True))


@pytest.mark.parametrize("accepts", [False, True])
def test_only_a_node_that_asks_for_it_gets_compressed_chunks(tmp_path: Path, accepts: bool) -> None:
    (tmp_path / (name := digest_of(bytes(999)))).write_bytes(bytes(999))
    sizes, wire = {"start": 0, "num_bytes": 999, "chunk_bytes": 999}, Wire()
    asked = FileRequest(node="car", file=name, accepts_zstd=accepts, **sizes)
    FileServer(tmp_path, wire.publish).receive(topics.files("car", "cloud"), pack(asked))
    assert (wire.num_bytes < 999) == (b"is_zstd" in wire.frames[0].frame) == accepts


@pytest.mark.parametrize(
    "payload",
    [
        zstandard.compress(bytes(CHUNK_BYTES_MAX + 1)),
        zstandard.ZstdCompressor(write_content_size=False).compress(bytes(9)),
        zstandard.compress(bytes(999))[:-1],
        b"",
    ],
    ids=["large", "no size", "cut", "empty"],
)
def test_a_compressed_chunk_that_is_unbounded_or_damaged_is_dropped(tmp_path, payload) -> None:
    made = Downloads(tmp_path, silent_logger())
    made.want([NAME])
    made.tick(uplink(), 0.0)
    chunk = FileChunk(file=NAME, start=0, size_bytes=1 << 22, payload=payload, is_zstd=True)
    assert made.take(pack(chunk), 0.0)
    assert not list(tmp_path.iterdir())


def test_what_is_no_longer_wanted_takes_no_room(tmp_path: Path, store: Path) -> None:
    wire = Wire()
    made = Downloads(tmp_path / "car", silent_logger())
    made.want([NAME])
    fetch(made, uplink(), FileServer(store, wire.publish), wire)
    made.want(["0" * 64])
    assert list((tmp_path / "car").iterdir()) == []


def test_nobody_reads_other_files_or_asks_in_another_nodes_name(store: Path) -> None:
    wire, node = Wire(), uplink()
    server = FileServer(store, wire.publish)
    made = Downloads(store.parent / "car", silent_logger())
    made.want([NAME])
    (asked,) = made.tick(node, 0.0)
    with pytest.raises(FrameError, match="identity"):
        server.receive(topics.files("other", "cloud"), asked.frame)
    outside = replace(unpack(asked.frame), file="../../etc/passwd")
    with pytest.raises(FrameError, match="header"):
        server.receive(asked.topic, pack(outside))
    assert not wire.frames


def test_a_gateway_fetches_a_file_once_for_its_whole_cell(tmp_path: Path, store: Path) -> None:
    cloud_wire, north, south = Wire(), South(), South()
    cloud = FileServer(store, cloud_wire.publish)
    gateway = CellFiles(tmp_path / "edge", uplink("edge-1"), north, south, silent_logger())
    cars = {}
    for name in ("car-1", "car-2", "car-3"):
        made = Downloads(tmp_path / name, silent_logger())
        made.want([NAME])
        cars[name] = made, uplink(name, "edge-1")
    now = 0.0
    while any(made.find(NAME) is None for made, _ in cars.values()):
        now += 1.0
        assert now < 1000
        for made, node in cars.values():
            for asked in made.tick(node, now):
                assert gateway.handle_south(mqtt.Received(asked.topic, asked.frame), 0.0)
        gateway.tick(now)
        for asked in north.take():
            cloud.receive(asked.topic, asked.frame)
        for chunk in cloud_wire.take():
            assert gateway.handle_north(mqtt.Received(chunk.topic, chunk.frame), now)
            if chunk.token is not None:
                cloud.delivered(chunk.token)
        for chunk in south.take():
            made, _ = cars[chunk.topic.split("/")[3]]
            made.take(chunk.frame, now)
            if chunk.token is not None:
                gateway.handle_south(mqtt.Delivered(chunk.token), 0.0)
    assert cloud_wire.num_bytes < 1.01 * len(CONTENT)
