"""Reads a task's ``requirements.txt`` and finds its bundled libraries, when it is packed.

Vehicles read only the result, in the package's outline. A package that was made without one thus
keeps running, whatever its ``requirements.txt`` says.
"""

import re
from collections.abc import Iterator
from importlib.metadata import PathDistribution
from pathlib import Path

from packaging.requirements import InvalidRequirement, Requirement

from hetertrain_core.base.bundles import BUNDLE_PREFIX
from hetertrain_core.base.config import read_text
from hetertrain_core.base.errors import SettingsError, TaskError
from hetertrain_core.base.folders import is_script_folder
from hetertrain_core.base.text import first_of, printable
from hetertrain_core.releases.packages.libraries import describe, unmet, with_extras
from hetertrain_core.releases.packages.package_outline import Distribution, Libraries
from hetertrain_core.releases.packages.task_imports import INSTALLATIONS

REQUIREMENTS = "requirements.txt"
_INCLUDE = re.compile(r"(?:-r|--requirement[=\s])\s*(.+)")
_FOR_INSTALLERS = re.compile(
    r"-[icf]|--((extra-)?index-url|no-index|find-links|trusted-host|constraint|pre"
    r"|(no|only|prefer)-binary|require-hashes|use-feature)\b"
)
_NAMED_LOCATION = re.compile(r"[^;]*[#&]egg=([\w.\[\],-]+)[^;]*|(?:[^;\s]*/)?([\w.]+)-[^/\s]+\.whl")
_NAMELESS = re.compile(r"-e|--editable|[.~]|\$\{|file:|[^;]*[/\\]")
_ONE_PYTHON = re.compile(r"^cp\d+-(?!abi3)\w+")
_EXTENSION = re.compile(r"\.(?:cpython-|cp)(3\d+)(t?)[\w-]*\.(?:so|pyd)$")
_ARCHIVE = re.compile(r"[\w.+-]+\.(zip|tgz|tar(\.\w+)?)(?![\w.-])")


def declared_libraries(source: Path) -> tuple[Libraries, list[str]]:
    """Return what a task's folder declares and bundles, after checking it on this machine, and
    warnings about what is not checked. A file beside a single-file task may be a whole project's.

    Raises:
        TaskError: a line is not a requirement, one is not met, or a bundle does not fit.
    """
    folder = source if source.is_dir() else source.parent
    file, bundled = folder / REQUIREMENTS, _bundled(source)
    lines, warnings = [], list[str]()
    if file.exists() and source.is_dir():
        lines = list(_read(file, set(), warnings))
    elif file.exists() and folder.name not in INSTALLATIONS:
        warnings.append(f"{file} is not checked: to check it, give the task's folder as the task")
    # Machines of other architectures need their own copy of what pip was asked to bundle.
    named = {Requirement(line).name for line in lines}
    asked = (each for path, each in bundled.items() if (path / "REQUESTED").exists())
    lines += [each.name for each in asked if each.folder and each.name not in named]
    found = Libraries(requirements=tuple(dict.fromkeys(lines)), bundled=tuple(bundled.values()))
    if lacking := unmet(found):
        remedy = f"Install what is missing, or correct {file}"
        if unmet(Libraries(bundled=found.bundled)):
            remedy = (
                "Bundle a wheel that runs here. One for another architecture belongs in a folder "
                f"such as {folder / BUNDLE_PREFIX}linux-aarch64"
            )
        raise TaskError(f"on this machine, {first_of(lacking, 8, '; ')}. {remedy}")
    found, about_extras = with_extras(found)
    return found, warnings + about_extras


def _read(file: Path, seen: set[Path], warnings: list[str]) -> Iterator[str]:
    try:
        text = read_text(file, "the requirements")
    except (SettingsError, ValueError) as error:
        raise TaskError(printable(str(error))) from error
    if file.resolve() in seen:
        return
    seen.add(file.resolve())
    text = re.sub(r"\\[ \t]*(\n|\Z)", "", re.sub(r"(?m)(^|[^\S\n])#.*", "", text))
    for line in (" ".join(each.split()) for each in text.splitlines()):
        if included := _INCLUDE.fullmatch(line):
            yield from _read(file.parent / included[1].strip("\"'"), seen, warnings)
        elif line and not _FOR_INSTALLERS.match(line):
            yield from _requirement(
                re.split(r" --(?:hash|config-settings)\b", line)[0], file, warnings
            )


def _requirement(line: str, file: Path, warnings: list[str]) -> Iterator[str]:
    if named := _NAMED_LOCATION.match(line):
        line = (named[1] or named[2]) + re.sub(r"^#\S*", "", line[named.end() :])
    try:
        found = Requirement("" if _ARCHIVE.match(line) else line)  # Such a file looks like a name.
    except InvalidRequirement:
        shown = printable(re.sub(r"//[^/]*@", "//", line)[:200])
        if _NAMELESS.match(line) or _ARCHIVE.match(line):
            warnings.append(f"'{shown}' in {file} is not checked, because it names no library")
            return
        raise TaskError(
            f"{file} has '{shown}', which is not a requirement: write NAME, NAME>=VERSION or "
            "NAME @ URL"
        ) from None
    found.url = None  # Nothing is fetched, and it may have a password.
    yield str(found)


def _bundled(source: Path) -> dict[Path, Distribution]:
    """Return the distributions that the task can import from its folder, by their metadata."""
    found: dict[Path, Distribution] = {}
    beside = source.glob("*.dist-info") if is_script_folder(source) else ()
    for path in sorted((*beside, *source.glob(f"{BUNDLE_PREFIX}*/*.dist-info"))):
        try:
            each = describe(PathDistribution(path), path.parent.name * (path.parent != source))
            each = each.model_copy(update={"tags": _true_tags(each.tags, PathDistribution(path))})
        except (OSError, ValueError) as error:
            raise TaskError(f"{path} is damaged: {error}; bundle the library again") from error
        if any((each.name, each.folder) == (d.name, d.folder) for d in found.values()):
            raise TaskError(f"{path.parent} has two versions of {each.name}: delete the old one")
        machine = each.folder.removeprefix(f"{BUNDLE_PREFIX}linux-")
        fits = re.compile(rf"(-any|linux\w*_{re.escape(machine)})$").search
        if each.folder and each.tags and not any(map(fits, each.tags)):
            raise TaskError(
                f"{each.name} in {path.parent} is built for {each.tags[-1]}: give pip the "
                f"vehicles' --platform, and name the folder {BUNDLE_PREFIX}linux-ARCHITECTURE"
            )
        found[path] = each
    return found


def _true_tags(tags: tuple[str, ...], found: PathDistribution) -> tuple[str, ...]:
    """Correct tags that name one version of Python, according to the library's extension modules.

    pip reads a wheel's file name, so ``WHEEL`` can name whichever Python has built the library.
    """
    if not any(map(_ONE_PYTHON.match, tags)) or not (files := found.files):
        return tags
    named = filter(None, (_EXTENSION.search(file.name) for file in files))
    pythons = {f"cp{each[1]}-cp{each[1]}{each[2]}" for each in named}
    binaries = (Path(f.locate()) for f in files if re.search(r"(?<!\.abi3)\.(so|pyd)$", f.name))
    if not pythons and any(path.is_file() and b"PyInit_" in path.read_bytes() for path in binaries):
        return tags  # It has an extension module whose name says nothing.
    corrected = {_ONE_PYTHON.sub(each, tag) for each in pythons or ["py3-none"] for tag in tags}
    return tuple(sorted(corrected))
