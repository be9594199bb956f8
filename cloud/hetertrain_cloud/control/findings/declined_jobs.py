"""What to do about a vehicle that declines a job."""

from hetertrain_cloud.control.nodes.node_reasons import refusal_of
from hetertrain_core.base.reasons import Refusal
from hetertrain_core.identity.fleet_key import FINGERPRINT_SOURCE
from hetertrain_core.protocol.messages import NodeState

BY_PHRASE = {
    "fleet_key is not set": (
        "set `fleet_key` to the fleet key's fingerprint in the table `[vehicle]` of the node's "
        f"settings, and restart its agent; {FINGERPRINT_SOURCE}"
    ),
    "its owner accepts only ": (
        "add the job to `accept_jobs` in the node's settings, and leave its `job` unset"
    ),
    "does not accept the publisher": "add the publisher to `accept_publishers` in its settings",
    "trusted_tasks": "add the task to `trusted_tasks` in the node's settings, or upload its code",
    "record_signals": "add the job's signals to `record_signals` in the node's settings",
    "loops of their own": "run a loop with `hetertrain.join` on it, or give the job a task",
    " is bundled for ": "bundle the library for this node's architecture, Python and C library",
    " missing": "install what is missing in the Python environment of the node's agent",
}
"""A refusal's code says whose choice it is, but only its text names the setting."""
BY_CODE: dict[str, str] = {
    Refusal.OPTED_OUT: "nothing to do if its owner intends this; otherwise change its settings",
    Refusal.UNSUITED: "change what the job needs, or use a node that has it",
}
OTHERWISE = "run `hetertrain vehicle doctor` on it, and see its log"


def advice_for(said: NodeState) -> str:
    """Return the remedy for each different reason for which a vehicle declines its jobs."""
    remedies = (_remedy(said, job) for job in sorted(said.refused_jobs))
    return "; or ".join(dict.fromkeys(remedies))


def _remedy(said: NodeState, job: str) -> str:
    code = refusal_of(said, job)
    if code != Refusal.UNSUITED:  # That text quotes the job's own rule.
        for phrase, remedy in BY_PHRASE.items():
            if phrase in said.refused_jobs[job]:
                return remedy
    return BY_CODE.get(code, OTHERWISE)
