"""By what a gateway weighs, on its disk."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from hetertrain_cloud.aggregator.journal import read_record, write_record
from hetertrain_core.base.errors import FrameError
from hetertrain_core.learning.policy import SYNC_PRESETS, JobConfig, Statistics, WeightPolicy
from hetertrain_core.protocol.events import AggregationRecord, ConfigRecord, Record
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.storage.notes import seal, unseal
from hetertrain_core.storage.store import FILE, Store
from hetertrain_edge.updates.saved_config import SavedConfig

CONFIG = JobConfig(
    layout="layout", policy=SYNC_PRESETS["sap"], weights=WeightPolicy(), statistics={}, run_id="run"
)


def model(version: int, config: JobConfig = CONFIG) -> Model:
    config = replace(config, statistics={version: Statistics(version + 1)})
    return Model(Checkpoint(version, np.zeros(4, np.float32), np.empty(0, np.int64)), config)


def test_terms_are_written_before_an_update_needs_them_and_not_for_each_version(
    tmp_path: Path,
) -> None:
    store = Store(tmp_path / FILE)
    noted = SavedConfig(store)

    def version() -> int:
        head = SavedConfig(store).load()
        assert head is not None
        return head.version

    for number in range(7):
        noted.on_model(model(number), {})
    assert version() == 0
    noted.cover({6}, {6: Statistics(7)})
    assert version() == 6
    noted.on_model(model(7), {6: Statistics(7)})
    noted.cover({6}, {})
    assert version() == 6
    noted.write()
    head = SavedConfig(store).load()
    assert head is not None
    assert head.config.statistics == {6: Statistics(7), 7: Statistics(8)}
    noted.on_model(model(8, replace(CONFIG, weights=WeightPolicy(lag_exponent=1.0))), {})
    assert version() == 8


def test_a_flipped_bit_in_a_note_is_never_read_as_another_value() -> None:
    """A database looks at its structure, not at what it holds."""
    data = seal('{"run_id": "6b23f8aad717", "version": 28}').encode()
    assert unseal(data.decode()) is not None
    for place in range(8 * len(data)):
        flipped = bytearray(data)
        flipped[place // 8] ^= 1 << place % 8
        assert unseal(flipped.decode(errors="replace")) is None


@pytest.mark.parametrize(
    "record",
    [
        AggregationRecord(8, 12),
        AggregationRecord(8, None),
        ConfigRecord(SYNC_PRESETS["sap"], WeightPolicy(), "6b23f8aad717"),
    ],
)
def test_a_flipped_bit_in_a_journals_record_is_a_damaged_record(record: Record) -> None:
    """Which is left out and said; it neither ends each start nor is read as another record."""
    written = bytes(write_record(record))
    assert read_record(written, 7) == record
    for place in range(8 * len(written)):
        flipped = bytearray(written)
        flipped[place // 8] ^= 1 << place % 8
        with pytest.raises(FrameError):
            read_record(bytes(flipped), 7)
