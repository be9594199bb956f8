"""Finds out why a machine's sandbox or GPU cannot be used, and words the remedy."""

import ctypes
import errno
import os
import platform
import subprocess
import sys
from importlib import metadata
from pathlib import Path

from hetertrain._cli.doctor.run import DoctorFinding, ok, skipped, warning
from hetertrain._sandbox import seccomp
from hetertrain_core.base import hardware

SYSTEMCTL_SECONDS = 10.0
CUDA_BYTES_MIN = 100_000_000
"""Less than this is a small tool, such as NVIDIA's bindings for monitoring."""
_CUDA_PACKAGES = ("nvidia-", "cuda-", "triton")
_CREATE_RULESET, _ASK_VERSION = 444, 1
_REQUIRED_DEVICES = ("nvidiactl", "nvidia[0-9]*", "nvidia-uvm", "nvmap", "nvgpu/igpu0/ctrl")
"""Other GPU devices, such as the profiler's, are closed to users even where CUDA works."""
_HIDING_PROPERTIES = ("PrivateDevices=yes", "DevicePolicy=closed", "DevicePolicy=strict")


def kernel_remedy() -> str:
    """Say what would give this machine a sandbox, given that ``weaknesses`` has found a gap."""
    if sys.platform != "linux" or not seccomp.is_supported():
        return "use Linux on x86-64 or aarch64"
    error = _landlock_error()
    if not error:
        return "give the agent a user of its own and set allow_older_landlock, or use Linux 6.12"
    if error == errno.ENOSYS:
        remedy = (
            "Landlock is not built into this kernel: use Linux 5.13 or later, built with "
            "CONFIG_SECURITY_LANDLOCK=y"
        )
    elif error == errno.EOPNOTSUPP:
        remedy = (
            "Landlock is built in but not enabled: boot with lsm=landlock, followed by the list in "
            "/sys/kernel/security/lsm"
        )
    else:
        remedy = (
            f"Landlock's system calls are blocked ({os.strerror(error)}): allow landlock_* in the "
            "seccomp filter of the container or service"
        )
    return f"{remedy} (before Linux 6.12, also set allow_older_landlock)"


def _landlock_error() -> int:
    """Return the error number with which the kernel refuses to give Landlock's version, or 0."""
    libc = ctypes.CDLL(None, use_errno=True)
    version = libc.syscall(_CREATE_RULESET, None, ctypes.c_size_t(0), _ASK_VERSION)
    return ctypes.get_errno() if version < 0 else 0


def torch_remedy() -> str:
    """Say which build of PyTorch can use this machine's GPU."""
    if not hardware.is_jetson():
        return "install a CUDA build of PyTorch that matches the GPU and its driver"
    return (
        f"install a PyTorch that was built for this Jetson and Python {platform.python_version()}; "
        "the wheels for JetPack 6 need Python 3.10, so build one there (docs/how-to/platforms.md)"
    )


def check_idle_cuda() -> DoctorFinding | None:
    """Warn of CUDA libraries on a machine without a GPU; None: there are none, or it has one."""
    if hardware.has_gpu():
        return None
    size_bytes = sum(
        file.size or 0
        for package in metadata.distributions()
        if (package.name or "").lower().replace("_", "-").startswith(_CUDA_PACKAGES)
        for file in package.files or ()
    )
    if size_bytes < CUDA_BYTES_MIN:
        return None
    return warning(
        f"CUDA libraries take {size_bytes / 1e9:.1f} GB, but there is no NVIDIA device in /dev",
        f"replace {sys.prefix} with a new environment from script/install-vehicle, which takes "
        "PyTorch's build for CPUs",
    )


def access_remedy(root: Path = hardware.ROOT) -> str:
    """Name the GPU's devices that this user cannot open, and the remedy; empty: there are none."""
    patterns = _REQUIRED_DEVICES + (("dri/renderD*",) if hardware.is_jetson(root) else ())
    devices = sorted(path for pattern in patterns for path in (root / "dev").glob(pattern))
    if not (closed := [path for path in devices if not os.access(path, os.R_OK | os.W_OK)]):
        return ""
    return (
        f"this user cannot open {', '.join(map(str, closed))}: add it to the groups video and "
        "render, and check that these groups may read and write the devices"
    )


def check_unit_devices(unit: str) -> DoctorFinding:
    """Check whether a systemd unit hides the GPU, which a probe from a shell cannot notice."""
    properties = "--property=LoadState,PrivateDevices,DevicePolicy,DeviceAllow"
    command = ["systemctl", "show", properties, unit]
    try:
        lines = subprocess.run(  # noqa: S603  # fixed arguments
            command, capture_output=True, text=True, timeout=SYSTEMCTL_SECONDS, check=True
        ).stdout.splitlines()
    except OSError, subprocess.SubprocessError:
        return skipped("not checked: systemd does not answer")
    if "LoadState=loaded" not in lines:
        return skipped(f"not used: {unit} is not installed")
    # Any DeviceAllow closes the devices that are not listed. ProtectClock can add such an entry.
    allowed = [line for line in lines if line.startswith("DeviceAllow=") and line[-1] != "="]
    if "PrivateDevices=yes" not in lines and any("nv" in line for line in allowed):
        return skipped(f"not checked: {unit} has its own list of NVIDIA devices")
    if hiding := [line for line in lines if line in _HIDING_PROPERTIES] or allowed:
        return warning(
            f"{unit} hides the GPU from the agent: {', '.join(hiding)}",
            f"copy vehicle/systemd/gpu.conf to /etc/systemd/system/{unit}.d/, run systemctl "
            "daemon-reload, and restart the unit",
        )
    return ok(f"{unit} does not hide devices")
