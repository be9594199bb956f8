"""The choice of trips that a vehicle deletes for a job that thins them."""

from __future__ import annotations

import random
from collections import Counter
from statistics import mean

import pytest

from hetertrain import is_held_out
from hetertrain_vehicle.recording.thinning import trips_to_thin


def year(seed, bytes_max):
    """Drive twice a day, and thin after each trip. Return the kept (day, size, number)."""
    draw, kept = random.Random(seed), []
    for number in range(720):
        kept.append((number / 2 + draw.uniform(0, 0.3), draw.choice((200, 1000, 1800)), number))
        deleted = set(trips_to_thin([each[:2] for each in kept], bytes_max))
        kept = [each for index, each in enumerate(kept) if index not in deleted]
        assert sum(size for _, size, _ in kept) <= bytes_max
    return kept


@pytest.mark.parametrize("seed", [0, 1])
def test_every_month_keeps_its_share_and_the_newest_trips_are_all_kept(seed):
    kept = year(seed, 160_000)
    months = Counter(int(day // 30) for day, _, _ in kept)
    assert all(7 <= months[month] <= 14 for month in range(11)), months
    assert [number for _, _, number in kept[-30:]] == list(range(690, 720))
    assert mean(size for _, size, _ in kept) == pytest.approx(1000, rel=0.15)
    held_out = [is_held_out(f"recording #{number:08}") for _, _, number in kept]
    assert mean(held_out) == pytest.approx(0.2, abs=0.07)


@pytest.mark.parametrize(
    ("trips", "bytes_max", "deleted"),
    [
        ([], 0, []),
        ([(0, 5), (1, 5)], 10, []),
        ([(0, 5), (1, 5)], 9, [0]),
        ([(0, 5), (1, 50)], 10, [0, 1]),
        ([(0, 5), (1, 5), (2, 5)], -1, [1, 0, 2]),
        ([(50, 1), (0, 1), (51, 1), (52, 1), (99, 1)], 4, [2]),
        ([(7, 1)] * 5, 3, [1, 2]),
    ],
)
def test_the_rest_always_fits_and_no_more_is_deleted(trips, bytes_max, deleted):
    assert trips_to_thin(trips, bytes_max) == deleted
