"""Imports ONNX Runtime, and checks the application's choice of providers and threads."""

import os
from collections.abc import Mapping, Sequence
from numbers import Integral
from typing import Any, NamedTuple

from hetertrain._inference.shadow.shadow_process import CPU, Providers, try_providers
from hetertrain_core.base.errors import SettingsError, install_advice

THREADS_MAX = 1024


class Runtime(NamedTuple):
    """How both models of a runner are run."""

    providers: Providers = ((CPU, {}),)
    threads: int = 1


ONE_CPU_THREAD = Runtime()


def checked_runtime(providers: object, threads: object) -> Runtime:
    """Raise ``SettingsError`` for a choice that ONNX Runtime would ignore or replace."""
    available = import_runtime().get_available_providers()
    is_integer = isinstance(threads, Integral) and not isinstance(threads, bool)
    if not (is_integer and 1 <= (num := int(str(threads))) <= THREADS_MAX):
        raise SettingsError(f"threads is an integer from 1 to {THREADS_MAX}, not {threads!r}")
    if providers is None:
        return Runtime(threads=num)
    if isinstance(providers, str) or not (isinstance(providers, Sequence) and providers):
        raise SettingsError(f'providers is a list such as ["{CPU}"], not {providers!r}')
    pairs = [_checked_provider(each, available) for each in providers]
    if len(dict(pairs)) < len(pairs):
        raise SettingsError("providers names a provider twice")
    try:
        try_providers(pairs)
    except Exception as error:  # onnxruntime's errors have no common base.
        raise SettingsError(f"these providers cannot be used: {error}") from error
    return Runtime(pairs, num)


def _checked_provider(given: object, available: Sequence[str]) -> tuple[str, dict[str, str]]:
    match (given, {}) if isinstance(given, str) else given:
        case (str(name), Mapping() as options):
            if name not in available:
                raise SettingsError(f"this onnxruntime has no {name}, only {', '.join(available)}")
            if name == CPU and options:
                raise SettingsError(f"onnxruntime ignores options of {CPU}: leave them out")
            return name, {str(key): str(value) for key, value in options.items()}
    raise SettingsError(f"a provider is a name, or a pair of a name and a dict, not {given!r}")


def import_runtime() -> Any:
    """Return onnxruntime; raises ``SettingsError`` if it is missing or broken."""
    os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")  # Read when onnxruntime is imported.
    try:
        import onnxruntime
    except ImportError as error:
        if not isinstance(error, ModuleNotFoundError) or error.name != "onnxruntime":
            # The extra would overwrite this build, which may only lack its GPU's libraries.
            raise SettingsError(f"onnxruntime is installed, but fails to load: {error}") from error
        raise SettingsError(f"predictions need onnxruntime: {install_advice('predict')}") from error
    return onnxruntime
