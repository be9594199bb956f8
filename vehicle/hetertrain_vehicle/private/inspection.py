"""``hetertrain vehicle inspect`` in a private job: what leaves, without a task or a dry run."""

from dataclasses import asdict, replace
from typing import Any

from hetertrain_core.protocol.private import restate
from hetertrain_vehicle.private.uplink import DISCLOSED, disclosed
from hetertrain_vehicle.settings import VehicleSettings


def describe(settings: VehicleSettings) -> dict[str, Any]:
    """Return the heartbeat's fields, and the reports that are charged and not yet delivered.

    Raises:
        StoreError: the privacy ledger cannot be read, or is damaged.
    """
    state = restate(replace(settings.state(), follows=False, active=0), is_private=True)
    heartbeat = asdict(disclosed(state))
    return {
        "job": settings.job or None,
        "heartbeat": {name: heartbeat[name] for name in DISCLOSED},
        "withheld": [name for name in heartbeat if name not in DISCLOSED],
        "shares_verdicts": settings.shares_verdicts,
        "pending": [
            {
                "subject": plan.terms.scope.subject,
                "plan": plan.digest,
                "number": report.envelope.number,
                "masked_values": plan.terms.size,
                "bytes": len(report.encode()),
                "clip": plan.terms.clip,
                "noise_multiplier": plan.terms.noise_multiplier,
            }
            for plan, report in settings.privacy_budget(is_read_only=True).pending()
        ],
    }


def rows_of(described: dict[str, Any]) -> dict[str, str]:
    """Return what ``describe`` returned, for people."""
    rows = {
        "each report": "its number, the plan, the version that it trained on, the clipped and "
        "masked delta, and the mask's seed, encrypted to the key holder",
        "each evaluation": "one clamped metric and whether it has a value, both masked",
        "the heartbeat": ", ".join(described["heartbeat"]),
        "withheld from the heartbeat": ", ".join(described["withheld"]),
        "releases": "state, metrics and pass or fail result, outside any privacy budget"
        if described["shares_verdicts"]
        else "only which ones were offered",
    }
    for each in described["pending"]:
        text = "report {number}: {masked_values} masked values, {bytes} bytes, clipped to {clip:g}"
        rows[f"waiting for {each['subject']} ({each['plan'][:8]})"] = text.format_map(each)
    return rows
