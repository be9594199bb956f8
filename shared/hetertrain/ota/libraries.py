"""Compares the libraries that a task declares or bundles with a machine, importing none."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from importlib import metadata

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.tags import Tag, compatible_tags, cpython_tags, parse_tag, sys_tags
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version

from hetertrain.bundles import BUNDLE_PREFIX, own_bundle
from hetertrain.ota.machine import this_machine
from hetertrain.ota.package_outline import Distribution, Libraries
from hetertrain.text import printable
from hetertrain.wire.inventory import Machine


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
    """Return a phrase for each bundle that cannot run, and each requirement that is not met.

    ``machine`` describes a Linux vehicle; None: this machine is examined. Both arguments may be
    unverified. Whatever cannot be checked counts as not met.
    """
    try:
        found = [*_misfits(needed, machine), *_missing(needed, machine, {})]
    except (OSError, ValueError, KeyError, RecursionError) as error:
        found = [f"the libraries cannot be checked: {error}"]
    return tuple(dict.fromkeys(map(printable, found)))


def with_extras(needed: Libraries) -> Libraries:
    """Add what the required extras stand for on this machine, which must meet ``needed``."""
    found: dict[str, Distribution] = {}
    list(_missing(needed, None, found))
    return needed.model_copy(update={"with_extras": tuple(found.values())})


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
        if each.tags and supported.isdisjoint(each.tags):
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
    needed: Libraries, machine: Machine | None, extended: dict[str, Distribution]
) -> Iterator[str]:
    """Yield the unmet requirements, and note in ``extended`` whose extras were followed."""
    bundled, applies = _usable(needed, machine), partial(_applies, machine)
    notes = {each.name: f" (only in {each.folder})" for each in needed.bundled}
    waiting = [each for each in map(Requirement, needed.requirements) if applies(each, "")]
    for wanted in waiting:  # It grows by what the extras stand for.
        name = canonicalize_name(wanted.name)
        if (found := bundled.get(name) or _installed(wanted, needed, machine)) is None:
            yield f"{name}{wanted.specifier} is missing{notes.get(name, '')}"
        elif not _allows(wanted.specifier, found.version):
            yield f"{name}{wanted.specifier} is missing (found {found.version})"
        else:
            for extra in sorted(map(canonicalize_name, wanted.extras)):
                extended[name] = found
                if extra not in found.extras:
                    yield f"{name}[{extra}] is missing ({found.version} has no such extra)"
                more = map(Requirement, found.optional)
                waiting += [each for each in more if applies(each, extra) and each not in waiting]


def _installed(
    wanted: Requirement, needed: Libraries, machine: Machine | None
) -> Distribution | None:
    name = canonicalize_name(wanted.name)
    if machine is None:
        return next(map(describe, metadata.distributions(name=name)), None)
    if (version := machine.distributions.get(name)) is None:
        return None
    known = next((dict(each) for each in needed.with_extras if each.name == name), {})
    if wanted.extras and not known:
        raise ValueError(f"only the vehicle knows the extras of {name}")
    return Distribution(**known | {"name": name, "version": version})


def _applies(machine: Machine | None, wanted: Requirement, extra: str) -> bool:
    values = {"extra": extra}
    if machine is not None:
        if re.search("platform_(release|version)", str(wanted.marker)):
            raise ValueError(f"only the vehicle knows whether its kernel needs {wanted.name}")
        values |= dict.fromkeys(("python_full_version", "implementation_version"), machine.python)
        values["python_version"] = machine.python.rpartition(".")[0]
        values["platform_machine"] = machine.architecture
    return wanted.marker is None or wanted.marker.evaluate(values)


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
