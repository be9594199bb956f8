"""Keeps an upgrade from switching on options through which a job's vehicles would disclose more.

``class_offset`` and ``fix_batch_norm`` default to ``auto``. A job that made versions before they
existed has never asked its vehicles for class shares or batch statistics, so it keeps them off.
This is noted in the job's folder, because an aggregator also runs without a control plane.
"""

from dataclasses import replace

from hetertrain_cloud.aggregator.merge.rules import JobRules
from hetertrain_core.storage.records import Note
from hetertrain_core.storage.store import Store

KEPT_OFF_NOTE = Note[list[str] | None]("kept_off", None)
"""The names of those options."""
_OLD_NOTES = {"class_offset": "began_with", "fix_batch_norm": "batch_norm_auto"}
"""By option, the note with which releases up to 0.9.0 marked a job that may use it."""
_OLD_JOB = 'the job began before 0.8.0; fix_batch_norm = "on" fixes them'


def allowed_rules(rules: JobRules, store: Store, *, has_versions: bool) -> JobRules:
    """Return a job's ``rules`` without what its ``store`` keeps off. ``has_versions``: whether the
    job has made any before this start.
    """
    names = _kept_off(store, has_versions=has_versions, fixes=rules.fix_batch_norm == "on")
    if "fix_batch_norm" in names and rules.fix_batch_norm == "auto":
        rules = replace(rules, fix_batch_norm="off", off_reason=_OLD_JOB)
    return replace(rules, offsets_classes=False) if "class_offset" in names else rules


def _kept_off(store: Store, *, has_versions: bool, fixes: bool) -> list[str]:
    """Return the options for which ``auto`` means ``off`` in this job; the first call decides.

    If the job ``fixes`` BatchNorm's statistics explicitly, ``auto`` may do so from then on.
    """
    if (names := KEPT_OFF_NOTE.read(store)) is None:
        names = [name for name, old in _OLD_NOTES.items() if has_versions and not store.noted(old)]
    names = [name for name in names if not (fixes and name == "fix_batch_norm")]
    KEPT_OFF_NOTE.update(store, names)
    return names
