"""Files from model hubs, carried in a package so that no node contacts a hub.

The task first runs on its publisher's machine, where ``record`` notes which files of the hubs'
caches it asks for. The package gets them in the layout of those caches, and the sandbox points the
libraries there. Only the documented layouts are relied on, and no library is imported.
"""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

FLAG = "--hub-files"
HUGGING_FACE, TORCH = ".hetertrain/huggingface", ".hetertrain/torch"
"""Folders of a package. They cannot be a task's own, whose hidden files are not packed."""
_CHECKPOINTS = "hub/checkpoints"
_CACHE_VARIABLES = ("HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", "TRANSFORMERS_CACHE")


def use_packaged(code: Path | None) -> None:
    """Make libraries that are imported from now on work offline, with a package's hub files."""
    os.environ["HF_HUB_OFFLINE"] = "1"
    for name in ("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"):
        os.environ.pop(name, None)
    if code is not None and (code / HUGGING_FACE).is_dir():
        for name in (*_CACHE_VARIABLES, "HF_HOME", "HF_TOKEN_PATH", "SSL_CERT_FILE"):
            os.environ.pop(name, None)
        os.environ["HF_HUB_CACHE"] = str(code / HUGGING_FACE)
        # Even offline, the client loads certificates, and the system's are out of reach.
        os.environ["SSL_CERT_DIR"] = str(code / HUGGING_FACE)
    if code is not None and (code / TORCH).is_dir():
        os.environ["TORCH_HOME"] = str(code / TORCH)


def record(log: Path) -> None:
    """Append to ``log`` each path in a hub's cache that this process or a fork of it looks up.

    Every client tests whether a file is cached before it downloads or returns it. Opening is no
    such sign, because safetensors and tokenizers open their files in native code.
    """
    hugging_face, torch = _caches()
    os.environ.pop("TRANSFORMERS_CACHE", None)
    os.environ.update(HF_HUB_CACHE=str(hugging_face), TORCH_HOME=str(torch))
    os.environ["DISABLE_SAFETENSORS_CONVERSION"] = "1"  # It would fetch the weights a second time.
    descriptor, stat = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), os.stat
    roots = bytes(hugging_face), bytes(torch)

    def noting_stat(path: Any, **options: Any) -> os.stat_result:
        if not isinstance(path, int) and (name := os.fsencode(path)).startswith(roots):
            os.write(descriptor, name + b"\0")
        return stat(path, **options)

    for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
        functions.add(noting_stat)
    os.stat = noting_stat


def recorded(log: Path) -> dict[str, Path]:
    """Return the downloads among the paths of ``record``, by their names in a package."""
    hugging_face, torch = _caches()
    paths = {Path(os.path.normpath(name)) for name in os.fsdecode(log.read_bytes()).split("\0")}
    found = {}
    for path in filter(Path.is_file, paths):
        if path.parent == torch / _CHECKPOINTS:
            found[f"{TORCH}/{path.relative_to(torch)}"] = path.resolve()
        elif path.is_relative_to(hugging_face):
            match path.relative_to(hugging_face).parts:
                case (repository, "snapshots", commit, _, *_):
                    for each in (path, *_index_files(hugging_face / repository, commit)):
                        found[f"{HUGGING_FACE}/{each.relative_to(hugging_face)}"] = each.resolve()
    return found


def _index_files(repository: Path, commit: str) -> Iterator[Path]:
    """Yield the names of a commit, and the empty markers of the files that it does not have."""
    for path in (repository / "refs").rglob("*"):
        if path.is_file() and path.read_bytes() == commit.encode():
            yield path
    yield from filter(Path.is_file, (repository / ".no_exist" / commit).rglob("*"))


def _caches() -> tuple[Path, Path]:
    """Return this user's cache of Hugging Face's hub, and PyTorch's home."""
    common = os.getenv("XDG_CACHE_HOME") or "~/.cache"
    home = os.getenv("HF_HOME") or f"{common}/huggingface"
    hub = next(filter(None, map(os.getenv, _CACHE_VARIABLES)), f"{home}/hub")
    torch = os.getenv("TORCH_HOME") or f"{common}/torch"
    return Path(os.path.expandvars(hub)).expanduser().resolve(), Path(torch).expanduser().resolve()
