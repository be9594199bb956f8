"""The memory and the processor time that a process has used."""

from pathlib import Path

import psutil


def memory_mib(pid: int, kind: str = "VmRSS") -> float:
    """Return how much memory a process holds, or ever held (``VmHWM``), which psutil omits."""
    lines = Path(f"/proc/{pid}/status").read_text(encoding="ascii").splitlines()
    (line,) = (line for line in lines if line.startswith(kind))
    return int(line.split()[1]) / 1024


def cpu_seconds(pid: int) -> float:
    """Return the processor time that a process has had, in all of its threads."""
    times = psutil.Process(pid).cpu_times()
    return times.user + times.system
