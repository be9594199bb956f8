"""Builds the disk of an arm64 machine from Debian 12's packages and aarch64 wheels.

Packages are only unpacked, so nothing here needs root or runs a foreign program. All but the
checkout itself is kept in ``build/arm``; delete that folder to take Debian's newest packages.
"""

# ruff: noqa: T201  # progress

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
import tomllib
from importlib.metadata import distributions
from pathlib import Path

from packaging.requirements import Requirement

from tests.support.paths import ROOT

CACHE = ROOT / "build" / "arm"
SYSTEM, KERNEL, INITRD = CACHE / "root", CACHE / "vmlinuz", CACHE / "initrd"
SITE = SYSTEM / "opt/hetertrain/lib/python3.14/site-packages"
HOST_ADDRESS = "10.0.2.100"
"""Where the machine finds the ports of the host's loopback that it may reach."""
STEP_SECONDS = 1800.0

PACKAGES = "libstdc++6 bash busybox-static can-utils coreutils iproute2 tzdata util-linux"
MODULES = (
    "virtio_mmio virtio_blk virtio_net virtio-rng crc32c_generic ext4 9pnet_virtio 9p vcan can-raw"
)
TORCH_ON_PYPI = "torch==2.10.0"
"""For aarch64, PyPI has this version as a CPU build, and the pinned one only with CUDA."""
FILES = {
    "etc/passwd": "root:x:0:0::/root:/bin/bash\nhetertrain:x:999:999::/var/lib/car:/bin/bash\n",
    "etc/group": "root:x:0:\nhetertrain:x:999:\n",
    "etc/nsswitch.conf": "hosts: files\n",
    # The tests' clouds have certificates for this name, and give it out as their broker's.
    "etc/hosts": f"{HOST_ADDRESS} localhost\n",
    "opt/hetertrain/pyvenv.cfg": "home = /opt/python/bin\n",
    "opt/hetertrain/lib/python3.14/site-packages/checkout.pth": "/checkout/site\n",
    "opt/hetertrain/bin/hetertrain": (
        "#!/opt/hetertrain/bin/python\nfrom hetertrain._cli import main\n"
        "if __name__ == '__main__':\n    raise SystemExit(main())\n"
    ),
}


def build(disk: Path) -> None:
    """Write a disk with the present checkout, and ``KERNEL`` and ``INITRD`` to boot it."""
    os.umask(0o022)  # The vehicle's user must be able to read all of it.
    inputs = (Path(__file__), ROOT / "constraints.txt", ROOT / "pyproject.toml")
    stamp = CACHE / hashlib.sha256(b"".join(map(Path.read_bytes, inputs))).hexdigest()
    if not stamp.exists():
        shutil.rmtree(CACHE, ignore_errors=True)
        _unpack_debian(CACHE / "downloads")
        _install_python()
        _install_libraries(CACHE / "downloads")
        shutil.rmtree(CACHE / "downloads")
        stamp.touch()
    _install_checkout()
    _run("mkfs.ext4", "-qF", "-d", SYSTEM, disk, "3G")


def _unpack_debian(work: Path) -> None:
    print("Unpacking Debian 12 for arm64.", flush=True)
    for folder in ("lists/partial", "archives/partial", "none"):
        (work / folder).mkdir(parents=True)
    mirror = os.environ.get("DEBIAN_MIRROR", "http://deb.debian.org/debian")
    keys = "/usr/share/keyrings/debian-archive-keyring.gpg"
    (work / "sources.list").write_text(f"deb [signed-by={keys}] {mirror} bookworm main\n")
    (work / "status").touch()
    # This state of its own keeps apt away from the host's packages, and from the host's hooks.
    (work / "apt.conf").write_text(
        f'Dir::State "{work}"; Dir::State::status "{work}/status"; Dir::Cache "{work}";\n'
        f'Dir::Etc::sourcelist "{work}/sources.list"; Dir::Etc::sourceparts "{work}/none";\n'
        "#clear APT::Update::Post-Invoke;\n#clear APT::Update::Post-Invoke-Success;\n"
        '#clear APT::Architectures;\nAPT::Architecture "arm64"; APT::Architectures { "arm64"; };\n'
        'APT::Sandbox::User "root"; APT::Install-Recommends "false";\n'
    )
    options = ("--quiet", "--config-file", work / "apt.conf")
    _run("apt-get", *options, "update", "--error-on=any")
    _run("apt-get", *options, "install", "--yes", "--download-only", *PACKAGES.split())
    for name in ("bin", "sbin", "lib"):
        (SYSTEM / "usr" / name).mkdir(parents=True)
        (SYSTEM / name).symlink_to(f"usr/{name}")
    for package in sorted(work.glob("archives/*.deb")):
        (work / "package.tar").write_bytes(_run("dpkg-deb", "--fsys-tarfile", package))
        _run("tar", "-xf", work / "package.tar", "--keep-directory-symlink", "-C", SYSTEM)
    for name in ("dev", "mnt", "proc", "root", "sys", "tmp", "var/lib"):
        (SYSTEM / name).mkdir(parents=True, exist_ok=True)
    (SYSTEM / "tmp").chmod(0o1777)
    (SYSTEM / "usr/bin/sh").symlink_to("bash")

    depends = _run("apt-cache", *options, "depends", "linux-image-arm64").decode().split()
    _run("apt-get", *options, "download", depends[depends.index("Depends:") + 1], cwd=work)
    _run("dpkg-deb", "--extract", *work.glob("linux-image-*.deb"), work / "kernel")
    (kernel,) = work.glob("kernel/boot/vmlinuz-*")
    shutil.copy(kernel, KERNEL)
    _write_initrd(work / "kernel", kernel.name.removeprefix("vmlinuz-"), work / "initrd")


def _write_initrd(kernel: Path, version: str, folder: Path) -> None:
    """Pack a first file system that loads all ``MODULES``, and then starts the disk's."""
    _run("depmod", "--basedir", kernel, version)
    listed = _run("modprobe", "-d", kernel, "-S", version, "-aD", *MODULES.split()).decode()
    lines = [line.split() for line in listed.splitlines()]
    modules = [Path(each) for each in dict.fromkeys(w[1] for w in lines if w[0] == "insmod")]
    (folder / "dev").mkdir(parents=True)
    (folder / "disk").mkdir()
    for file in (*modules, SYSTEM / "usr/bin/busybox"):
        shutil.copy(file, folder)
    (folder / "init").write_text(
        "#!/busybox sh\n"
        + "".join(f"/busybox insmod /{module.name}\n" for module in modules)
        + "/busybox mount -t devtmpfs none /dev\n/busybox mount -t ext4 /dev/vda /disk\n"
        + "exec /busybox switch_root /disk /checkout/tests/support/arm/start\n"
    )
    (folder / "init").chmod(0o755)
    names = "\n".join(path.name for path in folder.iterdir()).encode()
    INITRD.write_bytes(_run("cpio", "--quiet", "-o", "-H", "newc", input=names, cwd=folder))


def _install_python() -> None:
    print("Installing Python for aarch64 from conda-forge.", flush=True)
    _run(
        *("micromamba", "create", "--yes", "--quiet", "--always-copy", "--no-pyc"),
        *("--prefix", SYSTEM / "opt/python", "--relocate-prefix", "/opt/python"),
        *("--platform", "linux-aarch64", "--override-channels", "--channel", "conda-forge"),
        "python=3.14",
    )


def _install_libraries(work: Path) -> None:
    print("Installing the libraries for aarch64.", flush=True)
    pins = (ROOT / "constraints.txt").read_text().splitlines()
    (torch,) = (pin for pin in pins if pin.startswith("torch=="))
    index = _run(ROOT / "script" / "torch-index").decode().strip()
    _pip(SITE, "--no-deps", *((torch, "--index-url", index) if index else (TORCH_ON_PYPI,)))

    # pip would evaluate the markers of PyTorch's requirements for the host, and add CUDA.
    (installed,) = distributions(path=[str(SITE)])
    machine = {"platform_machine": "aarch64", "python_version": "3.14", "extra": ""}
    needed = map(Requirement, installed.requires or ())
    wanted = [
        f"{r.name}{r.specifier}" for r in needed if not r.marker or r.marker.evaluate(machine)
    ]
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    assert installed.version in Requirement(extras["vehicle"][-1]).specifier
    wanted += [*project["dependencies"], *extras["can"], *extras["predict"], *extras["tables"]]
    wanted += ["hypothesis", "pytest", "pytest-timeout", "pytest-xdist"]
    _pip(work / "site", "--constraint", ROOT / "constraints.txt", *wanted)
    shutil.copytree(work / "site", SITE, dirs_exist_ok=True)

    for name, text in FILES.items():
        (SYSTEM / name).parent.mkdir(exist_ok=True)
        (SYSTEM / name).write_text(text)
    (SYSTEM / "opt/hetertrain/bin/hetertrain").chmod(0o755)
    (SYSTEM / "opt/hetertrain/bin/python").symlink_to("/opt/python/bin/python3.14")
    print("Compiling them.", flush=True)
    _compile(SYSTEM / "opt/python/lib/python3.14", SITE)


def _install_checkout() -> None:
    print("Installing the checkout.", flush=True)
    checkout = SYSTEM / "checkout"
    shutil.rmtree(checkout, ignore_errors=True)
    _pip(checkout / "site", "--no-deps", ROOT)
    shutil.copytree(ROOT / "tests", checkout / "tests", ignore=shutil.ignore_patterns("*.pyc"))
    shutil.copy(ROOT / "pyproject.toml", checkout)
    _compile(checkout / "site", checkout / "tests" / "support")


def _pip(target: Path, *arguments: str | Path) -> None:
    # Debian 12 has glibc 2.36, and pip does not infer the earlier tags from that one.
    tags = ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(17, 37))]
    _run(
        *(sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--target", target),
        *(f"--platform={tag}_aarch64" for tag in tags),
        *("--python-version=3.14", "--only-binary=:all:", "--no-warn-conflicts", *arguments),
    )


def _compile(*folders: Path) -> None:
    """Write bytecode, which takes the emulator minutes and which sandboxed code cannot keep.

    Like pip, ignore the files that do not compile: some are written for a later Python.
    """
    program = (
        "import compileall, sys\nfor folder in sys.argv[2:]:\n"
        "    compileall.compile_dir(folder, quiet=2, stripdir=sys.argv[1], prependdir='/')"
    )
    _run(sys.executable, "-W", "ignore", "-c", program, SYSTEM, *folders)


def _run(*command: str | Path, **options) -> bytes:
    return subprocess.run(
        command, stdout=subprocess.PIPE, check=True, timeout=STEP_SECONDS, **options
    ).stdout
