"""``bench data`` compares like with like, and lists what misses its target."""

from functools import partial

import pytest

from hetertrain_bench.cost import data


@pytest.mark.parametrize("name", data._FORMATS)
def test_the_library_alone_gives_the_same_rows(tmp_path, name):
    write, alone = data._FORMATS[name]
    path, dbc = write(tmp_path / name, data._drive(1)), data._write_dbc(tmp_path / "a.dbc", (1, 2))
    assert data._compare(path, dbc, partial(alone, path, dbc), runs=1)["first_ratio"] > 0


def test_a_figure_that_is_too_large_or_missing_is_a_failure():
    results = {
        "tenfold_time_ratio": 10.0,
        "tenfold_memory_ratio": float("nan"),
        "formats": [{"file": "a.mf4", "first_ratio": 1.4, "second_ratio": 0.01}],
        "video": [
            {"file": "a.mp4", "speed_ratio": 0.4, "tenfold_memory": 1.0, "tenfold_start": None}
        ],
        "recording": [
            {"source": "can", "cpu_percent": 1.0, "written_per_kept": None},
            {"source": "none", "rss_mib": 59.0},
        ],
        "inference": [
            {"source": "can", "overhead_ms": 1, "cpu_percent": 1, "peak_mib": 99, "growth_mib": 2}
        ],
    }
    assert [each["target"] for each in data.failures(results)] == [
        "ten times the logs: memory",
        "a.mf4: first read",
        "recording can: written_per_kept",
        "inference can: growth_mib",
        "a.mp4: speed_ratio",
        "a.mp4: tenfold_start",
    ]
