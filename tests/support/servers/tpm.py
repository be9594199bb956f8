"""A simulated TPM 2.0 behind a resource manager, on a message bus of its own."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.programs import as_root, leave_out, need
from tests.support.waiting import WAIT_SECONDS, wait_until

OBJECTS_MAX = 3
"""The kernel's resource manager, ``/dev/tpmrm0``, holds no more objects for one program."""
BUS = """<busconfig><type>session</type><listen>unix:path={}</listen><policy context="default">
<allow send_destination="*"/><allow receive_sender="*"/><allow own="*"/></policy></busconfig>"""


class SimulatedTpm:
    """Debian's swtpm and tpm2-abrmd. Programs reach it through ``variables``, and no other TPM."""

    def __init__(self) -> None:
        for program in ("swtpm", "tpm2-abrmd", "tpm2_create", "dbus-daemon", "openssl"):
            need(program, "script/swtpm")
        if not Path(subprocess.getoutput("openssl info -modulesdir"), "tpm2.so").exists():
            leave_out("tpm2-openssl", as_root("script/swtpm"))
        self.folder = Path(tempfile.mkdtemp(prefix="tpm-"))  # A socket's path must be short.
        self.bus = self.folder / "bus"
        self.variables = {
            "DBUS_SESSION_BUS_ADDRESS": f"unix:path={self.bus}",
            "TPM2OPENSSL_TCTI": "tabrmd:bus_type=session",
            "TPM2TOOLS_TCTI": "tabrmd:bus_type=session",
        }
        self._processes: list[subprocess.Popen] = []

    def __enter__(self) -> SimulatedTpm:
        (self.folder / "bus.conf").write_text(BUS.format(self.bus))
        try:
            self._spawn("dbus-daemon", "--config-file=bus.conf", "--nofork")
            wait_until(self.bus.exists, "the message bus")
            self._power_on()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_) -> None:
        self._kill(0)
        shutil.rmtree(self.folder)

    def _power_on(self) -> None:
        control = self.folder / "tpm.ctrl"
        control.unlink(missing_ok=True)
        self._chip = self._spawn(
            *("swtpm", "socket", "--tpm2", "--tpmstate", f"dir={self.folder}"),
            *("--flags", "not-need-init,startup-clear"),
            *("--server", "type=unixio,path=tpm", "--ctrl", "type=unixio,path=tpm.ctrl"),
        )
        direct = f"swtpm:path={self.folder}/tpm"
        wait_until(lambda: self._answers("--tcti", direct), "the simulated TPM")
        self._spawn(
            *("tpm2-abrmd", "--session", "--allow-root"),
            *(f"--max-transients={OBJECTS_MAX}", f"--tcti={direct}"),
        )
        wait_until(self._answers, "the resource manager")

    def _answers(self, *flags: str) -> bool:
        return self.run("tpm2_getrandom", *flags, "1", check=False).returncode == 0

    def _spawn(self, *command: str) -> subprocess.Popen:
        environment = os.environ | self.variables | {"PATH": f"{os.environ['PATH']}:/usr/sbin"}
        with (self.folder / "log").open("ab") as log:
            options = {"cwd": self.folder, "env": environment, "stdout": log, "stderr": log}
            self._processes.append(subprocess.Popen(command, **options))
        return self._processes[-1]

    def _kill(self, first: int) -> None:
        while len(self._processes) > first:
            process = self._processes.pop()
            process.kill()
            process.wait(WAIT_SECONDS)

    def run(self, *command: str, check: bool = True) -> subprocess.CompletedProcess:
        """Run one of tpm2-tools."""
        return subprocess.run(
            command,
            cwd=self.folder,
            env=os.environ | self.variables,
            capture_output=True,
            timeout=WAIT_SECONDS,
            check=check,
        )

    def clear(self) -> None:
        """Erase the seed that all keys depend on, as the firmware's "clear TPM" does."""
        self.run("tpm2_clear", "--auth-hierarchy", "platform")

    @contextmanager
    def without_power(self) -> Iterator[None]:
        """Cut the power without a shutdown, and restore it afterwards."""
        self._kill(1)
        try:
            yield
        finally:
            self._power_on()

    @contextmanager
    def hanging(self) -> Iterator[None]:
        """Answer no command meanwhile."""
        self._chip.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._chip.send_signal(signal.SIGCONT)


@contextmanager
def tpm_in_use() -> Iterator[SimulatedTpm]:
    """Start a TPM, which this process and its new children then use."""
    with SimulatedTpm() as made, pytest.MonkeyPatch.context() as patch:
        for name, value in made.variables.items():
            patch.setenv(name, value)
        yield made


@pytest.fixture
def tpm() -> Iterator[SimulatedTpm]:
    with tpm_in_use() as made:
        yield made
