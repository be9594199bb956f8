"""The end of a run's id that names the package of its code, once a job's code has changed.

A version and a vehicle's assignment travel apart. The id comes with each version, so a vehicle
can tell from it whether a version belongs to the code that it runs.
"""

MARK_PATTERN = r"-[0-9a-f]{8}"


def code_mark(package: str | None) -> str:
    """Return what follows a run's id; ``package`` is a SHA-256, and without one nothing does."""
    return f"-{package[:8]}" if package else ""


def is_other_code(run_id: str, package: str) -> bool:
    """Tell whether a run names another package than a node's; empty: its code is installed."""
    return bool(package) and "-" in run_id and not run_id.endswith(code_mark(package))
