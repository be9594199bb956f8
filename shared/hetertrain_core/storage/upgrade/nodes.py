"""Converts the folders of vehicles and gateways of version 0.1.0.

The old outbox goes last: while it exists, the conversion is not finished. The new store notes which
outbox it was filled from, so that nothing is added twice.
"""

import base64
import json
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np

from hetertrain_core import codec
from hetertrain_core.aggregation.partial_gate import sums_norm_max
from hetertrain_core.aggregation.update import Contribution
from hetertrain_core.base.errors import FrameError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.learning.layout import LAYOUT_OF_RUN
from hetertrain_core.learning.policy import JobConfig, Statistics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import ModelContent, PartialSums
from hetertrain_core.protocol.topics import NO_JOB
from hetertrain_core.storage.database import store_errors
from hetertrain_core.storage.files import sync, write_whole
from hetertrain_core.storage.store import LADDER
from hetertrain_core.storage.upgrade import old_frames
from hetertrain_core.storage.upgrade.formats import OLD_CODEC, OLD_INBOX, OLD_OUTBOX
from hetertrain_core.storage.upgrade.old_codec import decode
from hetertrain_core.storage.upgrade.old_frames import UNIT_CAPS, OldFrame
from hetertrain_core.storage.upgrade.old_stores import (
    CONVERTED,
    OldStore,
    new_store,
    note,
    notes_of,
    retire,
)

_PROGRESS, _RESIDUAL, _MODEL = "progress.frame", "residual.frame", "model.frame"
_FLOOR = "newest "
_RESIDUAL_KIND = 55


def convert_vehicle(directory: Path, job: str | None, page_bytes: int) -> None:
    """Move the queued update, its counter and the unsent progress to the folder of their job."""
    with store_errors(f"convert {directory}"):
        outbox = OldStore(directory / OLD_OUTBOX)
        progress = _old_vector(directory / _PROGRESS, outbox)
        folder = directory / "jobs" / _job_of(outbox, progress, job)
        with new_store(folder, LADDER, page_bytes) as database:
            if _begin(database, outbox):
                for seq, frame, cells in _pending(outbox):
                    update = pack(old_frames.update_of(frame, decode(frame.payload)))
                    database.execute("INSERT INTO pending VALUES (?, ?, ?)", (seq, update, cells))
                if progress is not None:
                    head = progress.head | {"layout": LAYOUT_OF_RUN}
                    _write_vector(
                        folder / _PROGRESS, OldFrame(progress.kind, head, progress.payload)
                    )
            is_taken = _has(database, outbox)
        sync(folder.parent)
        _finish(directory, [_PROGRESS], is_whole=is_taken and not outbox.is_damaged)


def convert_gateway(directory: Path, page_bytes: int) -> None:
    """Convert the accepted updates, the partial in flight, the residual and the month's traffic.

    The cached model is dropped and fetched again: it names its layout by a digest that no vehicle
    computes any more, and a gateway has no task from which to compute the new one.
    """
    with store_errors(f"convert {directory}"):
        outbox, inbox = OldStore(directory / OLD_OUTBOX), OldStore(directory / OLD_INBOX)
        with new_store(directory, LADDER, page_bytes) as database:
            if _begin(database, outbox):
                statistics = _convert_config(database, inbox)
                _convert_backlog(database, inbox, statistics)
                for seq, frame, cells in _pending(outbox):
                    # Any other is put together again; the cloud says which updates it has.
                    if frame.head.get("group_bytes"):
                        row = (seq, pack(_encoded_partial(frame, statistics)), cells)
                        database.execute("INSERT INTO pending VALUES (?, ?, ?)", row)
            is_taken = _has(database, outbox)
        if (residual := _old_vector(directory / _RESIDUAL, outbox)) is not None:
            head = {"run_id": residual.head["lineage"], "seq": residual.head["seq"]}
            _write_vector(directory / _RESIDUAL, OldFrame(_RESIDUAL_KIND, head, residual.payload))
        _convert_traffic(directory / "traffic.json")
        cache = [_MODEL] if _old_vector(directory / _MODEL, outbox) else []
        is_whole = is_taken and not (outbox.is_damaged or inbox.is_damaged)
        _finish(directory, [*cache, OLD_INBOX], is_whole=is_whole)


def _begin(database: sqlite3.Connection, outbox: OldStore) -> bool:
    """Take over the counter and the version floors; return whether the rest is to follow.

    Version 0.2.0 made a store beside the old files. If that has held a model, the node has gone
    on without them.
    """
    if _has(database, outbox) or any(name.startswith(_FLOOR) for name in notes_of(database)):
        return False
    note(database, CONVERTED, next_seq := _next_seq(outbox))
    if next_seq:
        note(database, "next_seq", next_seq)
    for job, floor in _floors(outbox).items():
        note(database, _FLOOR + job, json.dumps(floor))
    return True


def _has(database: sqlite3.Connection, outbox: OldStore) -> bool:
    return notes_of(database).get(CONVERTED) == _next_seq(outbox)


def _next_seq(outbox: OldStore) -> str:
    return "".join(str(seq) for (seq,) in outbox.rows("SELECT next_seq FROM counter"))


def _finish(directory: Path, names: list[str], *, is_whole: bool) -> None:
    retire(directory, [*names, OLD_OUTBOX], keeps=not is_whole)
    if is_whole:
        get_logger().info("state_converted", path=str(directory))
    else:
        get_logger().warning("old_state_set_aside", path=str(directory))


@contextmanager
def _unless_damaged(store: OldStore) -> Iterator[None]:
    try:
        yield
    except (FrameError, ValueError, KeyError) as error:
        store.report(error)


def _floors(outbox: OldStore) -> dict[str, dict[str, object]]:
    floors = {}
    for name, text in outbox.rows("SELECT * FROM notes WHERE name LIKE ?", f"{_FLOOR}%"):
        with _unless_damaged(outbox):
            old = json.loads(text)
            floor = {"run_id": old["lineage"], "version": old["version"], "max_lag": old["max_lag"]}
            floors[name.removeprefix(_FLOOR)] = floor
    return floors


def _pending(outbox: OldStore) -> list[tuple[int, OldFrame, str]]:
    with _unless_damaged(outbox):
        rows = outbox.rows("SELECT seq, content, cells FROM pending")
        return [(seq, OldFrame.read(content), cells) for seq, content, cells in rows]
    return []


def _job_of(outbox: OldStore, progress: OldFrame | None, configured: str | None) -> str:
    """All jobs shared one outbox: find the one that its work is of."""
    floors, runs = _floors(outbox), [frame.head["lineage"] for _, frame, _ in _pending(outbox)]
    jobs = [job for job, floor in floors.items() if floor["run_id"] in runs]
    jobs += [] if progress is None else [progress.head["job"]]
    return next(filter(None, [*jobs, configured, *reversed(floors)]), NO_JOB)


def _old_vector(path: Path, outbox: OldStore) -> OldFrame | None:
    """None: it is missing, damaged, or converted already."""
    with suppress(FileNotFoundError), _unless_damaged(outbox):
        frame = OldFrame.read(path.read_bytes())
        return frame if frame.payload[0] == OLD_CODEC else None
    return None


def _write_vector(path: Path, old: OldFrame) -> None:
    payload = b"".join(codec.whole(decode(old.payload)))
    write_whole(path, (OldFrame(old.kind, old.head, payload).packed(),))


def _convert_config(database: sqlite3.Connection, inbox: OldStore) -> dict[int, Statistics]:
    """Convert the note by which updates are weighed; return its statistics."""
    statistics: dict[int, Statistics] = {}
    for (text,) in inbox.rows("SELECT text FROM notes WHERE name = 'model'"):
        with _unless_damaged(inbox):
            old = OldFrame.read(base64.b64decode(text)).head
            terms, statistics = (
                old_frames.config_of(old),
                old_frames.statistics_of(old["statistics"]),
            )
            config = JobConfig(
                layout=LAYOUT_OF_RUN,
                run_id=terms.run_id,
                policy=terms.policy,
                weights=terms.weights,
                statistics=statistics,
            )
            same = ("version", "sync", "base", "model", "size", "integers")
            head = ModelContent(**{name: old[name] for name in same}, config=config)
            note(database, "model", base64.b64encode(pack(head)).decode())
    return statistics


def _convert_backlog(
    database: sqlite3.Connection, inbox: OldStore, statistics: Mapping[int, Statistics]
) -> None:
    for (content,) in inbox.rows("SELECT content FROM records ORDER BY id"):
        with _unless_damaged(inbox):
            frame = OldFrame.read(content)
            delta = decode(frame.payload)
            usual = statistics.get(frame.head["base_version"], Statistics())
            if not old_frames.was_refused(codec.Decoded(delta.size, delta), usual):
                update = pack(old_frames.update_of(frame, delta))
                database.execute("INSERT INTO records VALUES (NULL, 0, ?)", (update,))


def _encoded_partial(frame: OldFrame, statistics: Mapping[int, Statistics]) -> PartialSums:
    """It has the residual in it, so it keeps its number: the cloud may have merged it already."""
    head, payloads = frame.head, []
    items = [Contribution(*item) for item in head["contributions"]]
    for (base, _), piece in zip(head["groups"], frame.pieces(head["group_bytes"]), strict=True):
        sums = decode(piece) * np.float32(UNIT_CAPS)
        # Today's cloud takes less at a time. What is left out here returns to the residual.
        own = (item for item in items if item.base_version == base)
        most = 0.9 * sums_norm_max(own, statistics.get(base, Statistics()))
        if (norm := codec.Decoded(sums.size, sums).norm()) > most:
            sums *= np.float32(most / norm)
        payloads.append(old_frames.recode(sums, len(piece)))
    return PartialSums(
        **{name: head[name] for name in ("node", "seq", "sync", "integers", "contributions")},
        run_id=head["lineage"],
        groups=tuple((base, round(unit / UNIT_CAPS)) for base, unit in head["groups"]),
        group_bytes=tuple(map(len, payloads)),
        payload=b"".join(payloads),
    )


def _convert_traffic(path: Path) -> None:
    # Its reader reports a file that is damaged.
    with suppress(FileNotFoundError, ValueError, KeyError, TypeError):
        old = json.loads(path.read_bytes())
        write_whole(path, (json.dumps({old["month"]: old["bytes"]}).encode(),))
