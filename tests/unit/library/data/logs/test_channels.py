"""MDF channels and MCAP topics keep their times, their valid values and their sources."""

import json
import time
from datetime import datetime

import numpy as np
import pytest
from asammdf import MDF, Signal
from mcap.writer import Writer
from mcap_ros2.writer import Writer as Ros2Writer

from hetertrain import read_log
from hetertrain_core.base.errors import SignalError

NAN = np.nan


def mdf(folder, version="4.10", limits=None, **options):
    with MDF(version=version) as file:
        file.header.start_time = datetime.fromisoformat("2026-06-01 10:00")
        file.append([Signal(np.array([0, 50, 255], "u1"), np.arange(3.0), name="A", **options)])
        if limits:
            channel = file.groups[0].channels[1]
            channel.lower_limit, channel.upper_limit, channel.flags = *limits, 1 << 4
        return file.save(folder / "a.mf4")


def table(*entries, scale=None):
    conversion = {"default_addr": {"a": scale, "b": 0}} if scale else {}
    for n, (*bounds, text) in enumerate(entries):
        keys = [f"val_{n}"] if len(bounds) == 1 else [f"lower_{n}", f"upper_{n}"]
        conversion |= {**dict(zip(keys, bounds, strict=True)), f"text_{n}": text}
    return conversion


@pytest.mark.parametrize(
    ("conversion", "options", "values"),
    [
        (table((0, "Standstill"), scale=0.1), {"unit": "km/h"}, [0, 5, 25.5]),
        (table((255, "SNA")), {"unit": "%"}, [0, 50, NAN]),
        (table((255, "SNA")), {"version": "3.30"}, [0, 50, NAN]),
        (table((251, 255, "SNA")), {"version": "3.30"}, [0, 50, NAN]),
        (table((0, "Off"), (255, "Error")), {}, [0, 50, 255]),
        (table((0, "Stop"), (255, "Init"), scale=2), {"limits": (0, 300)}, [0, 100, NAN]),
        (table((0, 0, "Stop"), (251, 255, "Error"), scale=2), {}, [0, 100, NAN]),
        (table((0, 0, "Stop"), (1, 250, {"a": 2, "b": 1}), (255, 255, "Init")), {}, [1, 101, NAN]),
    ],
)
def test_a_label_in_mdf_means_what_it_does_in_a_dbc_file(tmp_path, conversion, options, values):
    log = read_log(mdf(tmp_path, conversion=conversion, **options))
    np.testing.assert_equal(log["A"].values, values)
    assert log.skipped_cells == np.isnan(values).sum()


@pytest.fixture(params=["WEST4", "EAST-2"])
def time_zone(request):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", request.param)
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("time_zone")
@pytest.mark.parametrize("version", ["4.10", "3.00"])
def test_local_time_in_mdf_is_the_same_in_every_zone(tmp_path, version):
    log = read_log(mdf(tmp_path, version))
    assert (log["A"].times[0], "UTC" in log.assumptions[0]) == (1_780_308_000, True)


def mcap(folder, messages, channels=None):
    with (folder / "a.mcap").open("wb") as file:
        (writer := Writer(file)).start()
        numbers = [writer.register_channel("/t", "json", 0) for _ in range(2)]
        for n, each in enumerate(messages):
            writer.add_message(
                numbers[channels[n] if channels else 0], n, json.dumps(each).encode(), n
            )
        writer.finish()
    return folder / "a.mcap"


@pytest.mark.parametrize(
    ("message", "own", "shared"),
    [
        (lambda n, v: {"name": [n], "position": [v]}, "position[{}]", "position[0]"),
        (lambda n, v: {"joint_names": [n], "now": {"at": [v]}}, "/t.now.at[{}]", "now.at[0]"),
        (lambda n, v: {"all": [{"child_frame_id": n, "x": v}]}, "all[{}].x", "all[0].x"),
        (lambda n, v: {"header": {"frame_id": n}, "range": v}, "/t.{}.range", "range"),
        (lambda n, v: {"name": n, "value": v}, "{}.value", "value"),
    ],
)
def test_named_sources_on_a_topic_stay_apart(tmp_path, message, own, shared):
    values = {"wheel": 40, "steering": 0.1}
    path = mcap(tmp_path, [message(*each) for each in values.items()] * 3)
    for label, value in values.items():
        name = own.format(label)
        for log in (read_log(path), read_log(path, [name])):
            assert (log[name].values.tolist(), len(log.assumptions)) == ([value] * 3, 1)
    with pytest.raises(SignalError, match="wheel"):
        read_log(path, [shared])[shared]
    path = mcap(tmp_path, [message("wheel", 40)] * 2)
    for name in (shared, own.format("wheel")):
        assert read_log(path, [name])[name].values.tolist() == [40, 40]


def test_channels_of_a_topic_stay_apart_only_if_they_take_turns(tmp_path):
    messages = [{"a": n} for n in range(4)]
    assert read_log(mcap(tmp_path, messages, [0, 1, 0, 1]))["channel2.a"].values.tolist() == [1, 3]
    assert read_log(mcap(tmp_path, messages, [0, 0, 1, 1]))["a"].values.tolist() == [0, 1, 2, 3]


def test_ros_joints_are_followed_when_their_order_changes(tmp_path):
    with (path := tmp_path / "a.mcap").open("wb") as file, Ros2Writer(file) as writer:
        schema = writer.register_msgdef("a/Joints", "string[] name\nfloat64[] position")
        for n, joints in enumerate(({}, {"a": 1.0}, {"a": 2.0, "b": 7.0}, {"b": 8.0, "a": 3.0})):
            writer.write_message(
                "/j", schema, {"name": [*joints], "position": [*joints.values()]}, n
            )
    assert read_log(path, ["position[b]"])["position[b]"].values.tolist() == [7, 8]
