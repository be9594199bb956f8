"""Runs a trial as the command does."""

from hetertrain_lab.trial.run import conduct


def run_trial(settings):
    """Print a trial's results unless it is quiet, and return them as ``--json`` has them."""
    result = conduct(settings)
    if not settings.is_quiet:
        result.show()
    return result.details
