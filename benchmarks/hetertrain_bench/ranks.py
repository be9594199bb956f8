"""Runs a site's ranks on one machine, in a network namespace that has loopback only.

torchrun's store listens on all interfaces, and ranks unpickle what they receive. In the namespace
nobody else can reach them, and they reach nobody: start a broker that they need inside it too.
``python -m hetertrain_bench.ranks COMMAND…`` runs any command there.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

from hetertrain_core.base.errors import SettingsError, SiteError

CLONE_NEWUSER, CLONE_NEWNET = 0x10000000, 0x40000000
SIOCSIFFLAGS, IFF_UP = 0x8914, 1
END_SECONDS = 45.0
"""torchrun gives its ranks 30 seconds to end."""
OUTPUT_CHARACTERS = 6000


def isolated(command: Sequence[str]) -> list[str]:
    """Return a command line that runs ``command`` in a new namespace, with the same process id."""
    return [sys.executable, "-m", "hetertrain_bench.ranks", *command]


@cache
def isolation_problem() -> str:
    """Say why this user cannot have a namespace on this machine; empty: there is no problem."""
    done = subprocess.run(  # noqa: S603  # ours
        isolated(["true"]), capture_output=True, text=True, timeout=300, check=False
    )
    return done.stderr.strip() or "no network namespace" if done.returncode else ""


def torchrun(arguments: Sequence[str], *, ranks: int = 3, restarts: int = 0) -> list[str]:
    """Return the command line for a script and its ``arguments``, or for ``-m`` and a module.

    Run it only in a namespace.
    """
    return [
        *(sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}"),
        *(f"--max-restarts={restarts}", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"),
        *("--local-addr=127.0.0.1", *arguments),
    ]


def run_isolated(
    command: Sequence[str],
    *,
    timeout_seconds: float = 600.0,
    environment: Mapping[str, str] | None = None,
) -> str:
    """Run a command in a new namespace; return its standard output.

    ``environment`` is added to this process's.

    Raises:
        SettingsError: there can be no namespace.
        SiteError: the command fails or takes too long; the message ends with its error output.
    """
    if problem := isolation_problem():
        raise SettingsError(problem)
    with subprocess.Popen(  # noqa: S603  # the caller's
        isolated(command),
        env={**os.environ, **(environment or {})},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            output, errors = process.communicate(timeout=timeout_seconds)
            failure = f"ended with exit code {process.returncode}" if process.returncode else ""
        except subprocess.TimeoutExpired as late:
            errors = (late.stderr or b"").decode(errors="replace")
            failure = f"did not end within {timeout_seconds:g} s"
        finally:
            _end_group(process)
    if failure:
        raise SiteError(f"the ranks' command {failure}:\n{errors[-OUTPUT_CHARACTERS:]}")
    return output


def run_ranks(
    arguments: Sequence[str],
    *,
    ranks: int = 3,
    timeout_seconds: float = 600.0,
    environment: Mapping[str, str] | None = None,
) -> str:
    """Run ``torchrun`` as ``run_isolated`` does; return the standard output of all ranks."""
    command = torchrun(arguments, ranks=ranks)
    return run_isolated(command, timeout_seconds=timeout_seconds, environment=environment)


def _end_group(process: subprocess.Popen[str]) -> None:
    """Ask first: ranks are in groups of their own, and only torchrun can end them."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGTERM)
        try:
            process.wait(END_SECONDS)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)


def _enter_namespace() -> None:
    """Move this process, which must have one thread, into a new network namespace."""
    unshare, user, group = ctypes.CDLL(None, use_errno=True).unshare, os.geteuid(), os.getegid()
    if unshare(CLONE_NEWNET):
        # Without privileges it takes a user namespace too, in which we keep our ids.
        if unshare(CLONE_NEWUSER | CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{user} {user} 1")
        Path("/proc/self/gid_map").write_text(f"{group} {group} 1")
    with socket.socket() as handle:
        fcntl.ioctl(handle, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))


def main(command: Sequence[str]) -> None:
    """Replace this process by a command in a new namespace."""
    try:
        _enter_namespace()
    except (OSError, AttributeError) as error:
        sys.exit(f"cannot create a network namespace, which needs root or user namespaces: {error}")
    # Gloo would use the address of the host's name, which the namespace lacks.
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    os.execvp(command[0], list(command))  # noqa: S606  # the caller's


if __name__ == "__main__":
    main(sys.argv[1:])
