"""An emulated arm64 machine with one core, Debian's kernel and a virtual CAN bus, ``can0``."""

# ruff: noqa: T201  # progress

from __future__ import annotations

import itertools
import subprocess
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from tests.support.arm import image

DEADLINE_SECONDS = 900.0
"""Of every wait. The emulator is about twenty times slower than its host."""
PROGRESS_SECONDS = 30.0
AS_VEHICLE = "setpriv --reuid hetertrain --regid hetertrain --clear-groups env HOME=/var/lib/car"


@dataclass(frozen=True)
class Program:
    """A script that runs on the machine, or has run there."""

    stem: Path

    def _read(self, suffix: str) -> str:
        file = self.stem.with_suffix(suffix)
        return file.read_text(errors="replace") if file.exists() else ""

    @property
    def output(self) -> str:
        return self._read(".out")

    @property
    def errors(self) -> str:
        return self._read(".err")

    @property
    def code(self) -> int | None:
        """Its exit code; None while it runs."""
        return int(text) if (text := self._read(".code")) else None


class Guest:
    """The machine. It sees the host's folder ``share`` as ``/mnt``."""

    def __init__(self, folder: Path) -> None:
        self.share = folder / "share"
        self.share.mkdir()
        self.share.chmod(0o755)
        self._disk, self._console = folder / "disk.img", folder / "console.log"
        self._numbers = itertools.count()
        self._emulator: subprocess.Popen[bytes] | None = None

    def boot(self, ports: Iterable[int]) -> None:
        """Start the machine. Its network has only these ports of the host's loopback."""
        image.build(self._disk)
        network = "user,id=net,restrict=on,ipv6=off" + "".join(
            f",guestfwd=tcp:{image.HOST_ADDRESS}:{port}-cmd:socat - TCP:127.0.0.1:{port}"
            for port in ports
        )
        command = [
            *("setpriv", "--pdeathsig", "KILL"),  # It ends even if the tests are killed.
            *("qemu-system-aarch64", "-machine", "virt", "-cpu", "cortex-a72", "-smp", "1"),
            *("-m", "2048", "-accel", "tcg,tb-size=1024", "-nodefaults", "-no-reboot"),
            *("-display", "none", "-serial", "stdio", "-device", "virtio-rng-device"),
            *("-kernel", image.KERNEL, "-initrd", image.INITRD),
            *("-append", "console=ttyAMA0 quiet panic=-1 mitigations=off cryptomgr.notests"),
            *("-drive", f"id=disk,file={self._disk},format=raw,if=none,cache=unsafe"),
            *("-device", "virtio-blk-device,drive=disk"),
            *("-netdev", network, "-device", "virtio-net-device,netdev=net"),
            *("-fsdev", f"local,id=share,path={self.share},security_model=none"),
            *("-device", "virtio-9p-device,fsdev=share,mount_tag=share"),
        ]
        with self._console.open("wb") as log:
            self._emulator = subprocess.Popen(
                command, bufsize=0, stdin=subprocess.PIPE, stdout=log, stderr=log
            )
        self.wait_until((self.share / "ready").exists, "the machine's start")

    def start(self, script: str) -> Program:
        """Start a script for bash, as root."""
        program = Program(self.share / f"program-{next(self._numbers)}")
        program.stem.with_suffix(".sh").write_text(script)
        self._emulator.stdin.write(f"{program.stem.name}\n".encode())
        return program

    def start_vehicle(self, arguments: str) -> Program:
        """Start ``hetertrain vehicle ARGUMENTS`` as the vehicle's user, in its directory."""
        return self.start(f"cd /var/lib/car; exec {AS_VEHICLE} hetertrain vehicle {arguments}")

    def finish(self, program: Program, what: str, code: int = 0) -> str:
        """Wait for a program's end; return its output."""
        self.wait_until(lambda: program.code is not None, what)
        assert program.code == code, f"{what}: {program.output}{program.errors}"
        return program.output

    def run(self, script: str, what: str) -> str:
        """Run a script to its end; return its output."""
        return self.finish(self.start(script), what)

    def terminate(self, program: Program) -> None:
        """Send a program SIGTERM, and wait for its end."""
        self.start(f"kill $(< /mnt/{program.stem.name}.pid)")
        self.wait_until(lambda: program.code is not None, "a program's end")

    def wait_until(self, condition: Callable[[], object], what: str, *needed: Program) -> None:
        """Show progress until ``condition`` holds; fail at once if a ``needed`` program ends."""
        began = shown = time.monotonic()
        while not condition():
            now = time.monotonic()
            assert self._emulator.poll() is None, self._console.read_text(errors="replace")
            logs = "".join(program.output + program.errors for program in needed)
            assert all(program.code is None for program in needed), f"{what}: {logs}"
            assert now < began + DEADLINE_SECONDS, f"waited too long for {what}: {logs}"
            if now >= shown + PROGRESS_SECONDS:
                shown = now
                print(f"  waiting for {what}: {now - began:.0f} s", flush=True)
            time.sleep(1)
        print(f"{what}: {time.monotonic() - began:.0f} s", flush=True)

    def stop(self) -> None:
        """Cut the power, and delete the disk. Each ``socat`` ends with its connection."""
        if self._emulator is not None:
            self._emulator.kill()
            self._emulator.communicate(timeout=DEADLINE_SECONDS)
        self._disk.unlink(missing_ok=True)
