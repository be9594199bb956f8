"""The doctor on a stand-in Jetson: its files, its kernel's answer, PyTorch and systemctl."""

from __future__ import annotations

import ctypes
import errno
import os
import shutil
from functools import partial
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace

import pytest

from hetertrain._cli.doctor import obstacles
from hetertrain._cli.doctor.run import CheckStatus
from hetertrain_core.base import hardware
from hetertrain_vehicle.commands.checks import vehicle_checks
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.nodes.assignments import TASK, choice, order, taken
from tests.support.nodes.publishers import FINGERPRINT
from tests.support.paths import ROOT

CPU_TORCH = "__version__ = '2.13.0+cpu'\nclass version: cuda = hip = None"
UNIT, DROP_IN = (ROOT / "vehicle/systemd" / n for n in ("hetertrain-vehicle.service", "gpu.conf"))


class Board:
    def __init__(self, root, monkeypatch):
        self.root, self._monkeypatch = root, monkeypatch
        for name in ("nvmap", "nvgpu/igpu0/ctrl", "nvgpu/igpu0/prof", "dri/renderD128"):
            self.write(f"dev/{name}", "")
        for function in (hardware.has_gpu, hardware.is_jetson, obstacles.access_remedy):
            monkeypatch.setattr(function, "__defaults__", (root,))
        monkeypatch.setenv("PYTHONPATH", str(root / "lib"), prepend=os.pathsep)
        monkeypatch.setenv("PATH", str(root / "bin"))
        self.answer_landlock(-1, errno.ENOSYS)

    def write(self, name, text):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)
        (self.root / name).chmod(0o700)

    def answer_landlock(self, version, error=0):
        def syscall(_library, number, *_):
            assert number == 444
            ctypes.set_errno(error)
            return version

        self._monkeypatch.setattr(ctypes.CDLL, "syscall", syscall, raising=False)

    def finding(self, layer, **settings):
        made = VehicleSettings(
            node="car-1", state_directory=self.root / "state", fleet_key=FINGERPRINT, **settings
        )
        (check,) = (each for each in vehicle_checks(made) if each.layers == (layer,))
        return check.run()[0]


@pytest.fixture
def board(tmp_path, monkeypatch):
    return Board(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("version", "error", "remedy"),
    [
        (-1, errno.ENOSYS, "CONFIG_SECURITY_LANDLOCK=y"),
        (-1, errno.EOPNOTSUPP, "boot with lsm=landlock,"),
        (-1, errno.EPERM, "seccomp filter of the container"),
        (1, 0, "a user of its own and set allow_older_landlock"),
    ],
)
def test_each_kernel_gets_its_own_remedy(board, version, error, remedy) -> None:
    board.answer_landlock(version, error)
    found = board.finding("sandbox", allow_older_landlock=version < 0)
    assert found.status is CheckStatus.FAILED
    assert remedy in found.advice
    assert "install the task" in found.advice


def test_a_weak_sandbox_is_not_reported_as_sound(board) -> None:
    found = board.finding("sandbox", allow_weak_sandbox=True)
    assert found.status is CheckStatus.WARNING
    assert "CONFIG_SECURITY_LANDLOCK" in found.advice


@pytest.mark.parametrize(
    ("settings", "package", "is_taken"),
    [
        ({"allow_older_landlock": True}, "a" * 64, False),
        ({"trusted_tasks": ()}, "", False),
        ({"trusted_tasks": (TASK,)}, "", True),
        ({"task": TASK, "trusted_tasks": ()}, "a" * 64, True),
    ],
)
def test_only_an_installed_task_runs_without_landlock(board, settings, package, is_taken) -> None:
    made = choice(board.root / "state", fleet_key=FINGERPRINT, **settings)
    made.take(order(1, "range", package=package))
    if is_taken:
        assert taken(made) == "range"
        assert not made.settings().needs_sandbox
    else:
        assert "no Landlock" in made.refused["range"]
    expected = CheckStatus.SKIPPED if "task" in settings else CheckStatus.FAILED
    assert board.finding("sandbox", **settings).status is expected


@pytest.mark.parametrize(
    ("torch", "device", "status"),
    [
        (CPU_TORCH, "auto", CheckStatus.WARNING),
        (CPU_TORCH, "cuda", CheckStatus.FAILED),
        ("raise RuntimeError('no kernel image is available')", "auto", CheckStatus.FAILED),
    ],
)
def test_a_torch_that_cannot_use_the_gpu_is_named(board, torch, device, status) -> None:
    board.write("lib/torch.py", torch)
    found = board.finding("gpu", trainer_device=device)
    assert found.status is status
    assert "built for this Jetson" in found.advice


def install(board, **megabytes):
    """Write the metadata of packages of these sizes."""
    for name, size in megabytes.items():
        board.write(f"lib/{name}-1.dist-info/METADATA", f"Name: {name}\nVersion: 1\n")
        board.write(f"lib/{name}-1.dist-info/RECORD", f"{name}.so,,{size}000000\n{name}.pyc,,\n")
        board.write(f"lib/{name}.so", "")


@pytest.mark.parametrize("device", ["auto", "cpu"])
def test_cuda_libraries_without_a_gpu_are_named_with_their_size(board, monkeypatch, device) -> None:
    packages = partial(metadata.Distribution.discover, path=[str(board.root / "lib")])
    monkeypatch.setattr(obstacles, "metadata", SimpleNamespace(distributions=packages))
    install(board, nvidia_cublas=2000, cuda_bindings=100, triton=600, torch=900)
    assert board.finding("gpu", trainer_device="cpu").status is CheckStatus.SKIPPED  # It has a GPU.

    shutil.rmtree(board.root / "dev")
    found = board.finding("gpu", trainer_device=device)
    assert found.status is CheckStatus.WARNING
    assert "2.7 GB" in found.found
    assert "script/install-vehicle" in found.advice

    install(board, nvidia_cublas=0, cuda_bindings=0, triton=0, nvidia_ml_py=1)
    assert board.finding("gpu", trainer_device=device).status is CheckStatus.SKIPPED


def test_a_loop_without_torch_gets_no_warning(board) -> None:
    board.write("lib/torch.py", "raise ModuleNotFoundError('No module named torch')")
    assert board.finding("gpu").status is CheckStatus.SKIPPED


def test_a_gpu_is_not_said_to_train_in_a_sandbox_that_the_kernel_lacks(board) -> None:
    board.write("lib/torch.py", "raise SystemExit(0)")
    assert board.finding("gpu").found == "cuda trains"


def test_only_closed_devices_that_cuda_needs_are_named(board, monkeypatch) -> None:
    board.write("lib/torch.py", "raise RuntimeError('No CUDA GPUs are available')")
    monkeypatch.setattr(os, "access", lambda path, _: Path(path).name not in ("renderD128", "prof"))
    advice = board.finding("gpu").advice
    assert (f"{board.root}/dev/dri/renderD128" in advice, "prof" in advice) == (True, False)


@pytest.mark.parametrize(
    ("files", "changes", "status"),
    [
        ([UNIT], {}, CheckStatus.WARNING),
        ([UNIT, DROP_IN], {}, CheckStatus.OK),
        ([UNIT, DROP_IN], {"DeviceAllow": "char-rtc r"}, CheckStatus.WARNING),
        ([UNIT, DROP_IN], {"DeviceAllow": "/dev/nvmap rw"}, CheckStatus.SKIPPED),
        ([], {"LoadState": "not-found"}, CheckStatus.SKIPPED),
    ],
)
def test_a_unit_that_hides_the_gpu_is_named(board, files, changes, status) -> None:
    assert "systemd does not answer" in board.finding("systemd gpu").found
    lines = [line for file in files for line in file.read_text().splitlines()]
    given = dict(line.split("=") for line in lines if line.startswith(("Device", "PrivateDevices")))
    shown = "\n".join(map("=".join, ({"LoadState": "loaded"} | given | changes).items()))
    board.write("bin/systemctl", f"#!/bin/sh\necho '{shown}'")
    found = board.finding("systemd gpu")
    assert found.status is status
    assert ("gpu.conf" in found.advice) == (status is CheckStatus.WARNING)
