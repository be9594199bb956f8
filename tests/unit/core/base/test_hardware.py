"""Limits and devices, read from folders that are laid out like a machine's."""

from __future__ import annotations

from pathlib import Path

import pytest

from hetertrain_core.base import hardware
from hetertrain_core.protocol.messages import Assignment, WantedJob
from tests.support.nodes.assignments import TASK, choice

V2 = {
    "proc/self/cgroup": "0::/cars.slice/agent.service\n",
    "sys/fs/cgroup/cars.slice/memory.max": f"{256 << 20}\n",
    "sys/fs/cgroup/cars.slice/cpu.max": "max 100000\n",
    "sys/fs/cgroup/cars.slice/agent.service/memory.max": "max\n",
    "sys/fs/cgroup/cars.slice/agent.service/cpu.max": "50000 100000\n",
}
V1 = {
    "proc/self/cgroup": "4:memory:/docker/a\n2:cpu,cpuacct:/agent\n0::/\n",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": f"{256 << 20}\n",
    "sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us": "-1\n",
    "sys/fs/cgroup/cpu,cpuacct/cpu.cfs_period_us": "100000\n",
    "sys/fs/cgroup/cpu,cpuacct/agent/cpu.cfs_quota_us": "50000\n",
    "sys/fs/cgroup/cpu,cpuacct/agent/cpu.cfs_period_us": "100000\n",
}


def lay_out(root: Path, files: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    for function in (hardware.memory_bytes, hardware.cores, hardware.has_gpu):
        monkeypatch.setattr(function, "__defaults__", (root,))


def needing(*needs: str) -> Assignment:
    jobs = (WantedJob(job=f"j{i}", task=TASK, needs=(need,)) for i, need in enumerate(needs))
    return Assignment(node="car-1", number=1, jobs=tuple(jobs))


@pytest.mark.parametrize("files", [V1, V2])
def test_a_job_that_exceeds_the_control_group_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: dict[str, str]
) -> None:
    lay_out(tmp_path, files, monkeypatch)
    made = choice(tmp_path, trainer_memory_mib=4000)
    made.take(needing("memory_mib >= 257", "cores >= 1", "memory_mib >= 256", "cores >= 0.5"))
    assert made.refused.keys() == {"j0", "j1"}


@pytest.mark.parametrize(("torch", "refused"), [("2.9.1", {"j0"}), ("2.10.0a0+nv", set())])
def test_a_pytorch_that_cannot_compile_declines_jobs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, torch: str, refused: set[str]
) -> None:
    monkeypatch.setattr("hetertrain_vehicle.releases.assignment.version", lambda _name: torch)
    made = choice(tmp_path)
    made.take(needing("cores >= 0"))
    assert made.refused.keys() == refused


@pytest.mark.parametrize(
    "devices", [{"nvidia0", "nvidiactl", "nvidia-uvm"}, {"nvgpu", "nvmap", "nvhost-ctrl-gpu"}]
)
def test_a_card_or_a_jetson_is_allowed_and_a_job_that_needs_it_has_no_fallback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, devices: set[str]
) -> None:
    others = ["dev/nvme0", "dev/nvram", "sys/a", "proc/driver/nvidia/params", "proc/driver/rtc"]
    lay_out(tmp_path, dict.fromkeys(others, ""), monkeypatch)
    assert not hardware.gpu_files(tmp_path)
    lay_out(tmp_path, {f"dev/{name}": "" for name in devices}, monkeypatch)
    assert {path.name for path in hardware.gpu_devices(tmp_path)} == devices
    assert {path.name for path in hardware.gpu_files(tmp_path)} == {"sys", "nvidia"}
    made = choice(tmp_path)
    made.take(needing("gpu == true", "cores > 0"))
    assert made.settings().trainer_device == "cuda"
    made.give_up("CUDA does not start")
    assert made.settings().trainer_device == "auto"
