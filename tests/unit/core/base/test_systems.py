"""What is refused on macOS, Windows and other systems."""

import ctypes
import resource
import runpy
import sys

import pytest
import structlog

import hetertrain
from hetertrain import _cli
from hetertrain._cli.overview import BUILT_IN
from hetertrain._cli.parts import all_commands
from hetertrain._cli.portable import PORTABLE, check_system
from hetertrain._sandbox import sandbox, seccomp
from hetertrain_cloud.operator.commands import COMMANDS
from hetertrain_core.base import logging
from hetertrain_core.base.errors import PlatformError, SettingsError, install_advice
from hetertrain_core.base.systems import MACOS, WINDOWS
from hetertrain_lab.trial.run import conduct
from hetertrain_lab.trial.settings import TrialSettings
from hetertrain_vehicle.releases.assignment import against_packages
from hetertrain_vehicle.settings import VehicleSettings

OTHERS = (MACOS, WINDOWS, "freebsd14")


def test_laptops_run_all_of_the_operators_commands():
    assert PORTABLE[WINDOWS] == {command.name for command in COMMANDS}
    assert PORTABLE[WINDOWS] < PORTABLE[MACOS] <= {*all_commands(), *BUILT_IN}


@pytest.mark.parametrize("system", OTHERS)
def test_every_other_command_says_in_one_line_that_it_needs_linux(system, monkeypatch, capsys):
    refused = all_commands().keys() - PORTABLE.get(system, set())
    assert {"cloud", "vehicle", "gateway", "shard", "demo"} <= refused
    monkeypatch.setattr(sys, "platform", system)
    for name in refused:
        assert _cli.main(name.split()) == 2
        (line,) = capsys.readouterr().err.splitlines()
        assert line.startswith(f"error[platform_unsupported]: hetertrain {name} needs ")
        assert "Linux or WSL 2" in line
    with pytest.raises(PlatformError):
        check_system("a later command", ())


def test_nobody_is_told_to_install_an_extra_that_would_not_run(monkeypatch, capsys):
    all_commands()  # Their libraries must be imported for the real system.
    monkeypatch.setattr("hetertrain_lab.cli.NEEDS", ("a_missing_module",))
    monkeypatch.setattr(sys, "platform", WINDOWS)
    assert _cli.main(["try", "--help"]) == 2
    assert "needs macOS, Linux or WSL 2" in capsys.readouterr().err


@pytest.mark.parametrize("system", OTHERS)
def test_no_setting_admits_a_clouds_code_on_another_system(system, monkeypatch, tmp_path):
    settings = VehicleSettings(node="car", fleet_key="0" * 64, allow_weak_sandbox=True)
    assert not against_packages(settings)
    monkeypatch.setattr(sys, "platform", system)
    monkeypatch.delattr(ctypes, "CDLL")  # No system call may be attempted.
    assert "the sandbox needs Linux" in against_packages(settings)
    assert not seccomp.is_supported()
    for refused in (sandbox.Sandbox(reads=(), scratch=tmp_path).enter, sandbox.adopt_orphans):
        with pytest.raises(PlatformError):
            refused()


@pytest.mark.parametrize(
    "flag", ["--allow-weak-sandbox", "--statistics-files=a.csv", "--megabytes-per-month=wifi=5"]
)
def test_a_loops_agent_on_macos_refuses_settings_that_need_linux(flag, monkeypatch, capsys):
    words = ["vehicle", "--node=car", "--job=fuel", "--trainer-fd", "-1", flag]
    assert _cli.main(words) == 2
    assert "is no socket" in capsys.readouterr().err
    monkeypatch.setattr(sys, "platform", MACOS)
    assert _cli.main(words) == 2
    assert flag[2:].partition("=")[0].replace("-", "_") in capsys.readouterr().err


def test_sites_are_refused_on_import(monkeypatch):
    path = hetertrain.site.__file__
    monkeypatch.setattr(sys, "platform", MACOS)
    with pytest.raises(PlatformError, match="site needs Linux"):
        runpy.run_path(path)


def test_a_windows_terminal_gets_a_log_that_needs_no_colorama(monkeypatch, capsys):
    monkeypatch.setattr(sys, "platform", WINDOWS)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    logging.configure()
    structlog.get_logger().info("started")
    text = capsys.readouterr().err
    assert "started" in text
    assert "\x1b" not in text


def test_advice_on_windows_has_quotes_that_cmd_understands(monkeypatch):
    on_linux = install_advice("mlflow")
    monkeypatch.setattr(sys, "platform", WINDOWS)
    assert install_advice("mlflow") == on_linux.replace("'", '"') != on_linux


def test_try_raises_the_limit_of_open_files_that_macos_starts_with(monkeypatch, tmp_path):
    limits = {resource.RLIMIT_NOFILE: (256, resource.RLIM_INFINITY)}
    monkeypatch.setattr(resource, "getrlimit", limits.get)
    monkeypatch.setattr(resource, "setrlimit", limits.__setitem__)
    with pytest.raises(SettingsError):  # The folder has no vehicles, so nothing is trained.
        conduct(TrialSettings(task="task.py", data=tmp_path, directory=tmp_path.parent / "out"))
    assert limits[resource.RLIMIT_NOFILE] == (10_240, resource.RLIM_INFINITY)
