"""Sources of independent integer noise."""

from collections.abc import Callable
from importlib.util import find_spec

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.base.errors import SettingsError, install_advice

Noise = Callable[[int, float], NDArray[np.int64]]
"""Returns so many values of a discrete Gaussian of this scale."""
_CHUNK = 1 << 14
"""Values per call of the sampler, which holds each as a Python integer."""


def check_sampler() -> None:
    """Raise a ``SettingsError`` unless ``secure_noise`` can work here."""
    if find_spec("opendp") is None:
        raise SettingsError(f"privacy noise needs opendp: {install_advice('key-holder')}")


def secure_noise(size: int, scale: float) -> NDArray[np.int64]:
    """Draw from OpenDP's exact discrete Gaussian (arXiv 2004.00010), which takes no seed.

    Raises:
        SettingsError: opendp is not installed.
    """
    check_sampler()
    from opendp import domains, measurements, metrics, mod

    mod.enable_features("contrib")  # OpenDP has not finished vetting this sampler's proof.
    integers = domains.vector_domain(domains.atom_domain(T="i64"))
    add_noise = measurements.make_gaussian(integers, metrics.l2_distance(T="f64"), scale=scale)
    chunks = (add_noise([0] * min(_CHUNK, size - start)) for start in range(0, size, _CHUNK))
    return np.concatenate([np.array(chunk, np.int64) for chunk in chunks])


def simulated_noise(seed: int) -> Noise:
    """Return fast, predictable noise for simulations and tests. It protects nothing."""
    rng = np.random.default_rng(seed)
    return lambda size, scale: np.rint(rng.normal(0.0, scale, size)).astype(np.int64)
