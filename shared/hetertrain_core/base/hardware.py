"""What this process may use of the machine: memory, processor cores and an NVIDIA GPU.

``root`` is the folder that holds ``dev``, ``proc`` and ``sys``.
"""

import os
from collections.abc import Iterator
from pathlib import Path

ROOT = Path("/")
_GPUS = ("nvidia[0-9]*", "nvgpu", "nvhost-gpu")
"""A card, and the two names of Jetson's integrated GPU."""
_GPU_DEVICES = ("nvidia*", "nvgpu", "nvhost-*", "nvmap", "host1x-fence")
_GPU_FILES = (
    *("proc/driver/nvidia*", "proc/devices", "proc/modules", "proc/filesystems", "proc/sys/vm"),
    *("etc/nv_tegra_release", "opt/nvidia", "opt/cuda"),
    "sys",  # CUDA does not start on Jetson without it, and the parts that it reads are not listed.
)


def has_gpu(root: Path = ROOT) -> bool:
    """Tell whether a GPU's device is visible."""
    return bool(_matching(root / "dev", _GPUS))


def is_jetson(root: Path = ROOT) -> bool:
    """Tell whether this is an NVIDIA Jetson, whose GPU shares the machine's memory."""
    return bool(_matching(root, ("etc/nv_tegra_release", "dev/nvmap")))


def gpu_devices(root: Path = ROOT) -> list[Path]:
    """Return the devices that CUDA opens for writing."""
    return _matching(root / "dev", _GPU_DEVICES)


def gpu_files(root: Path = ROOT) -> list[Path]:
    """Return what CUDA reads outside ``/usr``; nothing on a machine without a GPU."""
    return _matching(root, _GPU_FILES) if has_gpu(root) else []


def _matching(folder: Path, patterns: tuple[str, ...]) -> list[Path]:
    return [path for pattern in patterns for path in folder.glob(pattern)]


def memory_bytes(root: Path = ROOT) -> int:
    """Return the machine's memory, or the lowest limit of our control groups if that is less."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for group in _control_groups(root, "memory"):
        limits += _numbers(group, "memory.max", "memory.high", "memory.limit_in_bytes")
    return min(limits)


def cores(root: Path = ROOT) -> float:
    """Return how many cores we may keep busy, by affinity and by our control groups' quotas."""
    limits: list[float] = [os.cpu_count() or 1]
    if hasattr(os, "sched_getaffinity"):
        limits.append(len(os.sched_getaffinity(0)))
    for group in _control_groups(root, "cpu"):
        match _numbers(group, "cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"):
            case [quota, period]:
                limits.append(quota / period)
    return float(min(limits))


def _control_groups(root: Path, controller: str) -> Iterator[Path]:
    """Yield our groups (cgroup v1 and v2) and their ancestors, whose limits bind us too."""
    for line in _text(root / "proc/self/cgroup").splitlines():
        _, controllers, name = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            group = Path(name.lstrip("/"))
            for each in (group, *group.parents):
                yield root / "sys/fs/cgroup" / controllers / each


def _numbers(group: Path, *files: str) -> list[int]:
    """Return the numbers in a group's files, without "max" and -1, which mean no limit."""
    return [int(word) for file in files for word in _text(group / file).split() if word.isdecimal()]


def _text(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""
