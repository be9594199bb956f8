"""Compares the libraries that a task declares or bundles with a machine, importing none."""

import re
from collections.abc import Iterator
from importlib import metadata

from packaging.markers import Marker
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.tags import Tag, compatible_tags, cpython_tags, parse_tag, sys_tags
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version

from hetertrain_core.base.builds import builds_of
from hetertrain_core.base.bundles import BUNDLE_PREFIX, own_bundle
from hetertrain_core.base.text import printable
from hetertrain_core.protocol.exchanges.inventory import Machine
from hetertrain_core.releases.packages.machine import this_machine
from hetertrain_core.releases.packages.package_outline import Distribution, Libraries

_KERNEL, _OPERATOR = "platform_(?:release|version)", r"(?:not in|in|[<>=!~]+)"
_KERNEL_TEST = re.compile(rf'{_KERNEL} {_OPERATOR} "[^"]*"|"[^"]*" {_OPERATOR} {_KERNEL}')
"""A comparison in a normalised marker that no inventory can decide."""
_STALE_PYTHON = re.compile(r"^cp3\d-cp3\dm-")
"""A tag of Python 3.7 or older that no file name has confirmed. pip chooses no such wheel for a
Python that we support, so the tag is left over from the library's build."""


def describe(found: metadata.Distribution, folder: str = "") -> Distribution:
    """Read the metadata of a distribution, which may lie in a ``folder`` for one architecture."""
    values, wheel = found.metadata.get_all, (found.read_text("WHEEL") or "").splitlines()
    tags = (parse_tag(line[4:].strip()) for line in wheel if line.startswith("Tag:"))
    return Distribution(
        name=canonicalize_name(values("Name", [""])[0]),
        version=values("Version", [""])[0],
        python=values("Requires-Python", [""])[0],
        tags=tuple(sorted(str(tag) for each in tags for tag in each)),
        extras=tuple(map(canonicalize_name, values("Provides-Extra", []))),
        optional=tuple(each for each in found.requires or () if "extra" in each.partition(";")[2]),
        folder=folder,
    )


def unmet(needed: Libraries, machine: Machine | None = None) -> tuple[str, ...]:
    """Return the phrases of ``judge``, or none if its verdict is unknown."""
    return judge(needed, machine) or ()


def judge(needed: Libraries, machine: Machine | None) -> tuple[str, ...] | None:
    """Return a phrase for each bundle that cannot run, and each requirement that is not met.

    The result is None if nothing is known to be lacking, but only the vehicle can check the rest.
    ``machine`` describes a Linux vehicle; None: this machine is examined. Both arguments may be
    unverified. Whatever is malformed counts as not met.
    """
    try:
        found = [*_misfits(needed, machine), *_missing(needed, machine, {})]
    except (OSError, ValueError, KeyError, RecursionError) as error:
        found = [f"the libraries cannot be checked: {error}"]
    phrases = tuple(dict.fromkeys(printable(each) for each in found if each))
    return None if found and not phrases else phrases


def with_extras(needed: Libraries) -> tuple[Libraries, list[str]]:
    """Add what the required extras stand for on this machine, which must meet ``needed``.

    Also return a warning for each extra that does not exist. As in pip, it requires nothing.
    """
    found: dict[Distribution, set[str]] = {}
    list(_missing(needed, None, found))
    warnings = [
        f"{each.name}[{extra}] adds nothing, because version {each.version} has no such extra"
        for each, extras in found.items()
        for extra in sorted(extras.difference(each.extras))
    ]
    return needed.model_copy(update={"with_extras": tuple(found)}), warnings


def _usable(needed: Libraries, machine: Machine | None) -> dict[str, Distribution]:
    own = f"{BUNDLE_PREFIX}linux-{machine.architecture}" if machine else own_bundle()
    return {each.name: each for f in (own, "") for each in needed.bundled if each.folder == f}


def _misfits(needed: Libraries, machine: Machine | None) -> Iterator[str]:
    if not (bundled := _usable(needed, machine)):
        return
    supported = set(map(str, _tags(machine) if machine else sys_tags()))
    machine = machine or this_machine()
    here, python = ", ".join(filter(None, (machine.architecture, machine.libc))), machine.python
    for name, each in bundled.items():
        tags = [_STALE_PYTHON.sub("py3-none-", tag) for tag in each.tags]
        if tags and supported.isdisjoint(tags):
            yield f"{name} is bundled for {each.tags[-1]}, not for {here}, Python {python}"
        elif not _allows(SpecifierSet(each.python), python):
            yield f"{name} is bundled for Python {each.python}, not for {python}"


def _tags(machine: Machine) -> Iterator[Tag]:
    """Yield the wheel tags of another machine (PEP 600 and 656); ``sys_tags`` knows only ours."""
    systems = ["musllinux_1_1", "musllinux_1_2"]
    if glibc := re.match(r"glibc 2\.(\d\d)", machine.libc):
        systems = [f"manylinux_2_{minor}" for minor in range(5, int(glibc[1]) + 1)]
        systems += ["manylinux1", "manylinux2010", "manylinux2014"]
    platforms = [f"{each}_{machine.architecture}" for each in ("linux", *systems)]
    minor = min(Version(machine.python).minor, 99)
    yield from cpython_tags((3, minor), [f"cp3{minor}"], platforms)
    yield from compatible_tags((3, minor), f"cp3{minor}", platforms)


def _missing(
    needed: Libraries, machine: Machine | None, extended: dict[Distribution, set[str]]
) -> Iterator[str | None]:
    """Yield a phrase for each unmet requirement, and None for each that only the vehicle can check.
    Note in ``extended`` whose extras were followed.
    """
    bundled = _usable(needed, machine)
    notes = {each.name: f" (only in {each.folder})" for each in needed.bundled}
    published = {each.name: each for each in needed.with_extras}
    waiting = [(line, "") for line in needed.requirements]
    for line, of_extra in waiting:  # It grows by what the extras stand for.
        wanted = Requirement(line)
        if (applies := _applies(machine, wanted, of_extra)) is None:
            yield None
        if not applies:
            continue
        names = builds_of(name := canonicalize_name(wanted.name))
        builds = [bundled[each] for each in names if each in bundled] or _installed(names, machine)
        found = next((each for each in builds if _allows(wanted.specifier, each.version)), None)
        if not builds:
            yield f"{name}{wanted.specifier} is missing{notes.get(name, '')}"
        elif found is None:
            other = f"{builds[0].name} {builds[0].version}".removeprefix(f"{name} ")
            yield f"{name}{wanted.specifier} is missing (found {other})"
        elif extras := sorted(map(canonicalize_name, wanted.extras)):
            is_described = machine is None or found.name in bundled
            if (known := found if is_described else published.get(found.name)) is None:
                yield None
                continue
            extended.setdefault(known, set()).update(extras)
            more = ((each, extra) for extra in extras for each in known.optional)
            waiting += [each for each in more if each not in waiting]


def _installed(names: tuple[str, ...], machine: Machine | None) -> list[Distribution]:
    if machine is None:
        copies = (next(iter(metadata.distributions(name=name)), None) for name in names)
        return [describe(each) for each in copies if each]
    versions = machine.distributions
    return [Distribution(name=name, version=versions[name]) for name in names if name in versions]


def _applies(machine: Machine | None, wanted: Requirement, extra: str) -> bool | None:
    """Evaluate a requirement's marker; None: the result depends on the vehicle's kernel."""
    values = {"extra": extra}
    if wanted.marker is None or machine is None:
        return wanted.marker is None or wanted.marker.evaluate(values)
    values |= dict.fromkeys(("python_full_version", "implementation_version"), machine.python)
    values["python_version"] = machine.python.rpartition(".")[0]
    values["platform_machine"] = machine.architecture
    # Markers have no negation, so the extremes are that every test of the kernel holds, or none.
    possibly, surely = (
        Marker(_KERNEL_TEST.sub(constant, str(wanted.marker))).evaluate(values)
        for constant in ('os_name != ""', 'os_name == ""')
    )
    return surely if possibly == surely else None


def _allows(wanted: SpecifierSet, text: str) -> bool:
    """Vendors ship builds such as 2.5.0a0+nv24, which count as 2.5.0 unless ``wanted`` itself names
    a pre-release.
    """
    try:
        version = Version(text)
    except InvalidVersion:
        return not wanted
    is_rounded = version.is_prerelease and not wanted.prereleases
    return wanted.contains(version.base_version if is_rounded else version, prereleases=True)
