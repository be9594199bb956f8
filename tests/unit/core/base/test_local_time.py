"""An owner's times of day and days follow the machine's zone while the agent runs."""

import struct
import time
from datetime import UTC, datetime

import pytest

from hetertrain_core.base import local_time
from hetertrain_vehicle.agent import Agent
from hetertrain_vehicle.settings import VehicleSettings
from hetertrain_vehicle.trainer.process.trainer_process import GivenTrainer


def zone_file(hours):
    """Return a TZif file with one offset."""
    block = b"TZif2" + bytes(15) + struct.pack(">6l", 0, 0, 0, 0, 1, 4)
    block += struct.pack(">lbb", 3600 * hours, 0, 0) + b"ABC\0"
    return 2 * block + f"\nABC{-hours}\n".encode()


def hours_ahead():
    ahead = local_time.local_now() - datetime.now(UTC).replace(tzinfo=None)
    return round(ahead.total_seconds() / 3600)


@pytest.fixture
def environment():
    with pytest.MonkeyPatch.context() as patch:
        yield patch
    time.tzset()


@pytest.mark.parametrize("prefix", [None, ":", ""])
def test_the_time_follows_the_zones_file(prefix, environment, tmp_path):
    link = tmp_path / "localtime"
    environment.setattr(local_time, "SYSTEM_ZONE", str(link))
    environment.delenv("TZ", raising=False)
    if prefix is not None:
        environment.setenv("TZ", f"{prefix}{link}")
    for hours in (1, 9, -5):
        (file := tmp_path / str(hours)).write_bytes(zone_file(hours))
        link.unlink(missing_ok=True)
        link.symlink_to(file)
        assert hours_ahead() == hours


def test_the_time_follows_the_variable(environment):
    for hours in (1, 9):
        environment.setenv("TZ", f"ABC{-hours}")
        assert hours_ahead() == hours


def test_a_half_written_zone_gives_the_c_librarys_time_or_its_own(environment, tmp_path):
    environment.setenv("TZ", "ABC-9")
    time.tzset()
    environment.setenv("TZ", str(file := tmp_path / "localtime"))
    for length in range(len(zone_file(9))):
        file.write_bytes(zone_file(9)[:length])
        assert hours_ahead() in (0, 9)


def test_an_agent_judges_a_time_rule_in_the_zone_of_the_moment(environment, tmp_path):
    hour, zone = datetime.now(UTC).hour, tmp_path / "localtime"
    rule = f"time in {(hour - 2) % 24:02}:00-{(hour + 3) % 24:02}:00"
    zone.write_bytes(zone_file(0))
    environment.setenv("TZ", str(zone))
    time.tzset()
    settings = VehicleSettings(node="car", job="job", state_directory=tmp_path, train_when=(rule,))
    agent = Agent(settings, GivenTrainer(None))
    agent._start()
    first = agent._rules.judge(0.0)
    zone.unlink()
    zone.write_bytes(zone_file(9))
    second = agent._rules.judge(1.0)
    agent._end()
    assert [bool(first.train), bool(second.train)] == [False, True]
