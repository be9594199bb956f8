"""Compares the libraries that a task declares or bundles with this machine, importing none."""

from __future__ import annotations

import platform
from collections.abc import Iterator, Mapping
from importlib import metadata

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.tags import parse_tag, sys_tags
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version

from hetertrain.bundles import own_bundle
from hetertrain.ota.package_outline import Distribution, Libraries
from hetertrain.text import printable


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


def unmet(needed: Libraries) -> tuple[str, ...]:
    """Return a phrase for each bundle that cannot run here, and each requirement that is not met.

    ``needed`` may be unverified. Whatever cannot be checked counts as not met.
    """
    usable = {d.name: d for f in (own_bundle(), "") for d in needed.bundled if d.folder == f}
    notes = {each.name: f" (only in {each.folder})" for each in needed.bundled}
    try:
        found = [*_misfits(usable), *_missing(needed.requirements, usable, notes)]
    except (OSError, ValueError, KeyError, RecursionError) as error:
        found = [f"the libraries cannot be checked: {error}"]
    return tuple(dict.fromkeys(map(printable, found)))


def _misfits(bundled: Mapping[str, Distribution]) -> Iterator[str]:
    supported, python = set(map(str, sys_tags())), platform.python_version().rstrip("+")
    here = ", ".join(filter(None, (platform.machine(), " ".join(platform.libc_ver()).strip())))
    for name, each in bundled.items():
        if each.tags and supported.isdisjoint(each.tags):
            yield f"{name} is bundled for {each.tags[-1]}, not for {here}, Python {python}"
        elif not _allows(SpecifierSet(each.python), python):
            yield f"{name} is bundled for Python {each.python}, not for {python}"


def _missing(
    lines: tuple[str, ...], bundled: Mapping[str, Distribution], notes: Mapping[str, str]
) -> Iterator[str]:
    waiting = [each for each in map(Requirement, lines) if _applies(each, "")]
    for wanted in waiting:  # It grows by what the extras stand for.
        name = canonicalize_name(wanted.name)
        installed = map(describe, metadata.distributions(name=name))
        if (found := bundled.get(name) or next(installed, None)) is None:
            yield f"{name}{wanted.specifier} is missing{notes.get(name, '')}"
        elif not _allows(wanted.specifier, found.version):
            yield f"{name}{wanted.specifier} is missing (found {found.version})"
        else:
            for extra in sorted(map(canonicalize_name, wanted.extras)):
                if extra not in found.extras:
                    yield f"{name}[{extra}] is missing ({found.version} has no such extra)"
                more = map(Requirement, found.optional)
                waiting += [each for each in more if _applies(each, extra) and each not in waiting]


def _applies(wanted: Requirement, extra: str) -> bool:
    return wanted.marker is None or wanted.marker.evaluate({"extra": extra})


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
