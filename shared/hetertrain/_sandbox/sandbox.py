"""Holds a process, and all that it starts, to what foreign code may do on a node.

Landlock lets it read and write in the folders that are named, and opens no TCP connection; seccomp
lets it make no socket but local ones, and look into no other process. Both are Linux's own, need no
privileges, and cannot be undone by the process. Older kernels hold less: ``weaknesses`` says what.

Both bind only the calling thread and what it starts, and numpy starts threads when it is imported.
So foreign code runs in a new interpreter (``python_command``) that enters the sandbox first, and
this module imports nothing but the standard library.

Sources: the kernel's documentation of Landlock and of seccomp's filters.
"""

import ctypes
import json
import os
import platform
import runpy
import signal
import struct
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass
from itertools import islice
from pathlib import Path

from hetertrain._sandbox import seccomp
from hetertrain_core.base import hardware
from hetertrain_core.base.bundles import import_path
from hetertrain_core.base.errors import PlatformError, TaskError
from hetertrain_core.base.systems import require_linux, system_name
from hetertrain_core.releases.packages import hub_files

REFUSED_EXIT_CODE = 77
"""Of a process that could not enter its sandbox; it says why on standard error."""
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
"""Landlock's system calls, on all architectures."""
_READ, _READ_FILE = 0b1101, 0b0101
"""Landlock's rights: execute, read files, list folders; and without the last."""
_WRITE_FILE = 1 << 1 | 1 << 14 | 1 << 15
"""Write, truncate, and control devices."""
_RIGHTS_BY_ABI = {1: 13, 2: 14, 3: 15, 4: 15, 5: 16}
"""How many rights on files each version of Landlock knows; later ones, as many as 5."""
_NETWORK_ABI, _SIGNALS_ABI = 4, 6
FILE_BYTES_MIN = 1 << 16
_SET_NO_NEW_PRIVILEGES, _SET_CHILD_SUBREAPER = 38, 36
_TMPDIR_BYTES_MAX = 64
"""A socket's path has 107 bytes, of which multiprocessing and torch need up to 34."""
_THREADS = Path("/proc/self/task")
"""CUDA writes its threads' names there, and does not start if it cannot."""
_SYSTEM = (
    *("/usr", "/lib", "/lib64", "/bin", "/sys/devices/system", "/sys/fs/cgroup", "/proc/self"),
    *("/proc/cpuinfo", "/proc/meminfo", "/proc/stat", "/proc/sys/kernel", "/etc/ld.so.cache"),
    *("/etc/localtime", "/etc/passwd", "/etc/group", "/etc/nsswitch.conf", "/dev/random"),
    "/sbin/ldconfig",  # Triton runs it to find the driver's library.
)
_DEVICES = ("/dev/null", "/dev/zero", "/dev/urandom", "/dev/shm", "/dev/dri")  # noqa: S108
_CACHES = {
    "CUDA_CACHE_PATH": "cuda",
    "TRITON_CACHE_DIR": "triton",
    "TORCHINDUCTOR_CACHE_DIR": "inductor",
}
"""Where compilers keep their kernels. An inherited value would name a folder that is closed."""
_CAUSES_MAX, _ENTRIES_MAX = 8, 10_000
"""How many chained exceptions, and entries of the data directory, ``explain`` examines."""
_SQLITE_ERRORS = ("readonly database", "unable to open database")


def weaknesses(*, allow_older_landlock: bool = False) -> tuple[str, ...]:
    """Return the sandbox's restrictions that this kernel cannot enforce; empty: none.
    ``allow_older_landlock``: leave out what only Linux 6.12 and later enforce.
    """
    if sys.platform != "linux":
        return (f"files, network: the sandbox needs Linux, and this is {system_name()}",)
    abi = _landlock_abi()
    found = []
    if not seccomp.is_supported():
        found.append(f"network: seccomp is not set up for {platform.machine()}")
    if abi < 1:
        found.append("files: the kernel has no Landlock")
    elif abi < _SIGNALS_ABI and not allow_older_landlock:
        found.append(f"signals, abstract sockets: Landlock is version {abi}, not {_SIGNALS_ABI}")
    return tuple(found)


def kernel_refusal(*, allow_older_landlock: bool) -> str:
    """Say why foreign code may not run on this kernel; empty: it may."""
    if weak := weaknesses(allow_older_landlock=True):
        return f"this kernel lacks sandbox support: {weak[0]}"
    if weak := weaknesses(allow_older_landlock=allow_older_landlock):
        return f"this kernel's sandbox does not restrict {weak[0]}; see allow_older_landlock"
    return ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sandbox:
    """What a process may use beside its own libraries, and beside the machine's GPU.

    Every sandbox opens the GPU's devices, the driver's files and the system's compilers.
    """

    reads: tuple[Path, ...]
    scratch: Path
    """The only folder that it may write to; temporary files are there, too."""
    hidden: tuple[Path, ...] = ()
    """What it must not see."""
    file_bytes_max: int = 1 << 30
    code: Path | None = None
    """A folder that it reads, and imports from before all others."""
    connects: bool = True
    """Whether it may connect to local sockets. One of them may lead to a TPM's resource manager,
    and the kernel cannot tell it from the others."""

    def enter(self) -> None:
        """Hold this process to it from now on.

        Raises:
            OSError: the kernel refuses it, or the scratch folder cannot be made.
            PlatformError: this system is not Linux.
            TaskError: the process has other threads, or what must be hidden lies in a folder that
                it needs.
        """
        require_linux("the sandbox")
        import resource  # Windows lacks it, and must be able to import this module.

        if (num_threads := len(list(_THREADS.iterdir()))) > 1:
            raise TaskError(
                f"the process has {num_threads} threads, and only one would be held: start none "
                "before the sandbox (see sitecustomize, .pth files and LD_PRELOAD)"
            )
        code = () if self.code is None else (self.code.absolute(),)
        reads = {path.absolute() for path in (*self.reads, *code, *_system_files())}
        writes = {self.scratch.absolute(), _THREADS, *map(Path, _DEVICES), *hardware.gpu_devices()}
        for hidden in self.hidden:
            for folder in map(os.path.realpath, reads | writes):
                if hidden.resolve().is_relative_to(folder):
                    raise TaskError(f"{hidden} is in {folder}, which tasks may read: move it")
        _move_into(self.scratch.absolute())
        hub_files.use_packaged(code[0] if code else None)
        resource.setrlimit(resource.RLIMIT_FSIZE, (self.file_bytes_max, self.file_bytes_max))
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if not self.connects:
            from hetertrain._sandbox.shared_files import share_without_connecting

            share_without_connecting()
        libc = ctypes.CDLL(None, use_errno=True)
        libc.prctl(_SET_NO_NEW_PRIVILEGES, 1, 0, 0, 0)
        _restrict_files(libc, reads, writes)
        seccomp.restrict_calls(libc, _landlock_abi(), connects=self.connects)
        # Only now: a package's module may have the name of one that is imported above.
        sys.path[:0] = import_path(code[0]) if code else ()


def imitate(code: Path, scratch: Path) -> None:
    """Give the user's own package the folders and hub files that it would have in a sandbox.

    This restricts nothing. It lets a rehearsal on macOS notice files that the package lacks.
    """
    _move_into(scratch)
    hub_files.use_packaged(code)
    sys.path[:0] = import_path(code)


def python_command(sandbox: Sandbox | None, module: str, *arguments: str) -> list[str]:
    """Return the command that runs a module as a program, with all its threads in ``sandbox``.
    There it starts in the scratch folder, so paths among the ``arguments`` must be absolute.
    """
    if sandbox is None:
        return [sys.executable, "-P", "-m", module, *arguments]
    described = json.dumps(asdict(sandbox), default=str)
    start = "from hetertrain._sandbox.sandbox import main; main()"
    return [sys.executable, "-P", "-c", start, described, module, *arguments]


def main() -> None:
    """Run the process of ``python_command``."""
    described, module = json.loads(sys.argv.pop(1)), sys.argv.pop(1)
    try:
        Sandbox(
            reads=tuple(map(Path, described["reads"])),
            scratch=Path(described["scratch"]),
            hidden=tuple(map(Path, described["hidden"])),
            file_bytes_max=described["file_bytes_max"],
            code=described["code"] and Path(described["code"]),
            connects=described.get("connects", True),
        ).enter()
    except (OSError, PlatformError, TaskError) as error:
        sys.stderr.write(f"the sandbox cannot be entered: {error}\n")
        sys.exit(REFUSED_EXIT_CODE)
    runpy.run_module(module, run_name="__main__")


def _system_files() -> list[Path]:
    """Return the libraries, and the files that they read."""
    from mimetypes import knownfiles  # An agent has no other use for it.

    python = (*sys.path, *sysconfig.get_paths().values(), sys.prefix, sys.base_prefix)
    native = [name for name in os.environ.get("LD_LIBRARY_PATH", "").split(":") if name[:1] == "/"]
    names = [name for name in (*python, *native, *_SYSTEM, *knownfiles) if name]
    return [*map(Path, names), *hardware.gpu_files()]


def _move_into(scratch: Path) -> None:
    """Make a folder the place of all that libraries write."""
    scratch.mkdir(0o700, parents=True, exist_ok=True)
    os.chdir(scratch)
    for name in ("HOME", "XDG_CACHE_HOME", "TORCH_HOME"):
        os.environ[name] = str(scratch)
    os.environ.update({name: str(scratch / "kernels" / each) for name, each in _CACHES.items()})
    # Otherwise ``torch.compile`` starts a process with its own PyTorch for each core.
    os.environ.setdefault("TORCHINDUCTOR_COMPILE_THREADS", "1")
    if len(bytes(scratch)) <= _TMPDIR_BYTES_MAX:
        os.environ["TMPDIR"] = str(scratch)
    elif sys.platform == "linux":
        # A short name for the same folder, valid in child processes too while this one lives.
        os.environ["TMPDIR"] = f"{Path('/proc/self/fd').resolve()}/{os.open(scratch, os.O_PATH)}"
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]  # It may hold a password, which a task could log.
    # Without Landlock, bytecode would land in the package, which would then count as damaged.
    sys.dont_write_bytecode, os.environ["PYTHONDONTWRITEBYTECODE"] = True, "1"


def explain(error: BaseException, data_directory: Path | None) -> str:
    """Explain a task's error if the sandbox's rules for its data caused it; else return "".

    Call it in the process that failed: it tests what that process can open. Libraries wrap errors
    and DataLoader workers pass on only their text, so errors are recognised by their messages.
    """
    if data_directory is None:
        return ""
    text = " ".join(str(each) for each in islice(_causes(error), _CAUSES_MAX))
    is_sqlite = any(message in text for message in _SQLITE_ERRORS)
    if not is_sqlite and "permission denied" not in text.lower():
        return ""
    entries = list(islice(_entries(data_directory), _ENTRIES_MAX))
    for path in entries:
        if is_sqlite and _is_closed_wal(path):
            return (
                f"{path.relative_to(data_directory)} is an SQLite database in WAL mode, whose "
                "readers create files beside it, but the sandbox's data directory is read-only: "
                "record with journal_mode=DELETE or, if nothing writes to it any more, use "
                'sqlite3.connect(f"file:{path}?immutable=1", uri=True)'
            )
    for path in entries:
        target = _denied_target(path, data_directory)
        name = str(path.relative_to(data_directory))
        if target and (is_sqlite or f"/{name}" in text or target in text):
            return (
                f"{name} is a link to {target}, outside the data directory, where the sandbox "
                "cannot read: move, hard-link or bind-mount the data into the data directory"
            )
    return ""


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def _entries(folder: Path) -> Iterator[Path]:
    for parent, folders, files in os.walk(folder):
        yield from (Path(parent, name) for name in sorted(folders + files))


def _is_closed_wal(path: Path) -> bool:
    """Recognise a WAL database by its header (SQLite file format, 1.3) and a missing index."""
    with suppress(OSError):
        if path.is_file() and not Path(f"{path}-shm").exists():
            with path.open("rb") as file:
                header = file.read(20)
            return header.startswith(b"SQLite format 3\0") and header[18:] == b"\2\2"
    return False


def _denied_target(path: Path, folder: Path) -> str:
    """Return where a link leads, if that is outside ``folder`` and unreadable; else ""."""
    target = os.path.realpath(path)
    if not Path(target).is_relative_to(os.path.realpath(folder)):
        try:
            os.close(os.open(target, os.O_RDONLY | os.O_NONBLOCK))
        except OSError as error:
            return target if isinstance(error, PermissionError) else ""
    return ""


def _landlock_abi() -> int:
    if sys.platform != "linux":  # Other kernels give the same number to another call.
        return 0
    libc = ctypes.CDLL(None, use_errno=True)
    return int(libc.syscall(_CREATE_RULESET, None, ctypes.c_size_t(0), 1))


def _restrict_files(libc: ctypes.CDLL, reads: Iterable[Path], writes: Iterable[Path]) -> None:
    abi = _landlock_abi()
    if abi < 1:
        return
    rights = (1 << _RIGHTS_BY_ABI.get(abi, 16)) - 1
    network, scopes = 0b11 * (abi >= _NETWORK_ABI), 0b11 * (abi >= _SIGNALS_ABI)
    attributes = struct.pack("QQQ", rights, network, scopes)
    size = 24 if abi >= _SIGNALS_ABI else 16 if abi >= _NETWORK_ABI else 8
    ruleset = libc.syscall(_CREATE_RULESET, attributes, ctypes.c_size_t(size), 0)
    for allowed, paths in ((_READ, reads), (rights, writes)):
        for path in paths:
            with suppress(OSError):  # Not every machine has all of them.
                _allow(libc, ruleset, path, allowed & rights)
    if ruleset < 0 or libc.syscall(_RESTRICT_SELF, ruleset, 0) != 0:
        raise OSError(ctypes.get_errno(), "Landlock refused the rules")
    os.close(ruleset)


def _allow(libc: ctypes.CDLL, ruleset: int, path: Path, rights: int) -> None:
    place = os.open(path, os.O_PATH | os.O_CLOEXEC)
    try:
        if not path.is_dir():
            rights &= _READ_FILE | _WRITE_FILE
        libc.syscall(_ADD_RULE, ruleset, 1, struct.pack("=Qi", rights, place), 0)
    finally:
        # A rule holds for an inode, and procfs makes a new one once a closed file leaves its cache.
        if not path.is_relative_to("/proc"):
            os.close(place)


def adopt_orphans() -> None:
    """From now on, what a sandboxed process leaves behind becomes a child of this one."""
    require_linux("the sandbox")
    ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def kill_orphans() -> None:
    """Kill what sandboxed processes have left behind; a filter tells them from our own."""
    own = _status("self").get("Seccomp_filters", "0")
    while True:
        parent = str(os.getpid())
        found = [
            int(entry.name)
            for entry in os.scandir("/proc")
            if entry.name.isdecimal()
            and (status := _status(entry.name)).get("PPid") == parent
            and int(status.get("Seccomp_filters", "0")) > int(own)
        ]
        if not found:
            return
        for pid in found:
            with suppress(ProcessLookupError, ChildProcessError):
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)


def _status(process: str) -> dict[str, str]:
    try:
        text = Path(f"/proc/{process}/status").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return {}
    pairs = (line.partition(":") for line in text.splitlines())
    return {name: value.strip() for name, _, value in pairs}


def folder_bytes(folder: Path, most: int) -> int:
    """Return what the files in a folder take on the disk, or some number over ``most``. Each counts
    as ``FILE_BYTES_MIN`` at least, so that a million small ones do not take long to count.
    """
    num_bytes = 0
    for path in folder.rglob("*"):
        with suppress(OSError):
            num_bytes += max(path.lstat().st_blocks * 512, FILE_BYTES_MIN)
        if num_bytes > most:
            break
    return num_bytes
