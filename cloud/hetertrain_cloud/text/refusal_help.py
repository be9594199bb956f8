"""What the reasons mean for which an aggregator refuses updates and frames, and what to do about
each: one place for API, console and docs.
"""

from dataclasses import dataclass

from hetertrain_core.protocol.software import OLDEST_SUPPORTED


@dataclass(frozen=True, slots=True)
class RefusalHelp:
    """A reason in words that an operator understands."""

    text: str
    advice: str
    is_usual: bool = False
    """It happens where all is well, and needs nobody."""


_VERSIONS_DIFFER = "Update the node's software, or the cloud's: they speak different protocols."
_DAMAGED = "It is resent automatically. If this is frequent, check the node's link and disk."
_HOSTILE = (
    "An unmodified node never does this. If it persists, revoke the node and inspect its software."
)

EXPLANATIONS: dict[str, RefusalHelp] = {
    "layout": RefusalHelp(
        "The update is for a different model: its parameters do not match the job's.",
        "Install the same version of the task on the node as the job uses.",
    ),
    "run_id": RefusalHelp(
        "The update started from a run of the job that has ended, for example through a rollback.",
        "No action needed: the node fetches the current model and continues from it.",
        is_usual=True,
    ),
    "left_out": RefusalHelp(
        "The update is from a vehicle that is excluded or suspended, or has left the job.",
        "No action needed. A gateway resends the other vehicles' updates, except those that may "
        "have built on that vehicle's; job status counts them.",
        is_usual=True,
    ),
    "state_copied": RefusalHelp(
        "The node has used a sequence number again, so its state was reflashed, restored or "
        "cloned. Its updates are merged, unless they contain unsent work from the image.",
        "If several machines share the name, enrol each under a name of its own.",
    ),
    "counts": RefusalHelp(
        "The update reports no examples or no steps, or implausibly many.",
        "Check the number of examples that the node's task or training loop reports.",
    ),
    "base_ahead": RefusalHelp(
        "The update started from a version that the cloud does not have yet.",
        "Rare after a damaged journal; if it persists, the node holds a model from another cloud.",
    ),
    "lag": RefusalHelp(
        "The update is too stale: its base version is too old.",
        "The node keeps its work, damped, and resends it. If many are late, make the job "
        "aggregate less often, or put slow nodes behind a gateway.",
    ),
    "payload": RefusalHelp(
        "The update's values could not be decoded.",
        "Update the node's software; if it persists, check the node's memory and disk.",
    ),
    "non_finite": RefusalHelp(
        "The update contained NaN or infinite values.",
        "Check the vehicle's data, and lower the learning rate.",
    ),
    "too_large": RefusalHelp(
        "A weight or a buffer moved by more than 1,024, and far more than is usual in the fleet.",
        "If the node's loss grows, check its data's units and lower the learning rate. If not, the "
        "values are large, as a price or a BatchNorm variance is: pass loss= in your own "
        "training loop, or scale inputs and targets with constants.",
    ),
    "norm": RefusalHelp(
        "A gateway's partial lists an update whose norm is impossible.",
        "Update the gateway's software. If it persists, do not trust it: revoke it.",
    ),
    "share": RefusalHelp(
        "The node added far more to one version than others do, or kept sending without a turn.",
        "The node keeps its work, damped, and resends it. If it persists, something is flooding "
        "under its identity: revoke it.",
    ),
    "full": RefusalHelp(
        "The version, or the gateway's store, was full, or a gateway named over 10,000 nodes.",
        "The node resends it. Make the job aggregate more often.",
    ),
    "known": RefusalHelp(
        "A gateway's partial contained updates that were already merged through another route.",
        "No action needed: the gateway resends it without them.",
        is_usual=True,
    ),
    "partial": RefusalHelp(
        "A gateway's partial is inconsistent, or a partial was sent to a gateway.",
        "Update the gateway's software. If it persists, do not trust it: revoke it.",
    ),
    "content": RefusalHelp(
        "The payload is not an update, is corrupt, or pretends to be from another node.", _HOSTILE
    ),
    "privacy": RefusalHelp(
        "A plain update was sent to a private job, or a masked report to a plain one.",
        "It is for an earlier job of this name, and is dropped.",
    ),
    "report": RefusalHelp(
        "A masked report is malformed, belongs to another plan, or not signed by its vehicle.",
        "The other reports still count. If it persists, revoke the vehicle, or its gateway.",
    ),
    "repeated": RefusalHelp(
        "The vehicle has already sent a report with this number.",
        "Expected once after a restore of the cloud. Otherwise the vehicle was reflashed or "
        "cloned, or its privacy ledger was reset, and it may have exceeded its owner's budget.",
    ),
    "ended": RefusalHelp(
        "The report came after the private job's last batch.", "Nothing.", is_usual=True
    ),
    "batch_norm": RefusalHelp(
        "The norm of a batch's sum exceeds what clipped reports allow, so it produced no "
        "version. If a vehicle is named, it has spoilt several batches and is excluded from the "
        "job.",
        "One of the batch's vehicles is faulty or hostile. Check or revoke one that is named.",
    ),
    "frame_outdated": RefusalHelp(
        "The node's software is too old, so it gets no model, and keeps its update.",
        f"Upgrade it to {OLDEST_SUPPORTED} or later.",
        is_usual=True,  # The alert `nodes_outdated` names it.
    ),
    "frame_privacy": RefusalHelp(
        "The node's software does not support private jobs, so it gets no model.",
        "Upgrade it: gateways first, then vehicles.",
    ),
    "frame_foreign": RefusalHelp(
        "A message does not follow this protocol.",
        "Look for another program that publishes on the fleet's topics.",
    ),
    "frame_version": RefusalHelp(
        "A message used a different protocol version.",
        "Upgrade the older side: first the cloud, then gateways, then vehicles.",
    ),
    "frame_kind": RefusalHelp("A message had an unknown type.", _VERSIONS_DIFFER),
    "frame_length": RefusalHelp("A message was truncated or too long.", _DAMAGED),
    "frame_digest": RefusalHelp("A message was corrupted in transit.", _DAMAGED),
    "frame_header": RefusalHelp("A message had an invalid field.", _VERSIONS_DIFFER),
    "frame_identity": RefusalHelp(
        "A node impersonated another node, or pretended to be many nodes.", _HOSTILE
    ),
    "frame_signature": RefusalHelp(
        "A node's announcement is not signed with that node's key.",
        "Re-enrol the node if it has a new key. If it persists, somebody is impersonating it: "
        "revoke it.",
    ),
    # Only stored refusals have this reason.
    "frame_unsigned": RefusalHelp(
        "An unsigned evaluation result does not count, because other nodes sign theirs.",
        "Upgrade the agent.",
        is_usual=True,
    ),
    "frame_results": RefusalHelp(
        "A gateway relayed evaluation results of more than 10,000 nodes for one version.",
        "Split the gateway's nodes over several gateways, if it has that many. Otherwise revoke "
        "the gateway.",
    ),
    "frame_direction": RefusalHelp("A node sent what only an aggregator may send.", _HOSTILE),
    "frame_tier": RefusalHelp(
        "A node named a bandwidth class that the job does not have.", _VERSIONS_DIFFER
    ),
    "frame_size": RefusalHelp(
        "A node announced an update that is larger than the job's model allows.",
        "Install the job's task on the node.",
    ),
    "frame_chunk": RefusalHelp("A chunk did not match its transfer.", _DAMAGED),
    "frame_content": RefusalHelp("A message had an unexpected type.", _VERSIONS_DIFFER),
}


def explanation(reason: str) -> RefusalHelp:
    """Return what a reason means; one of a later release has no explanation here."""
    unknown = RefusalHelp(
        "A reason from a different software version.", "See the aggregator's log."
    )
    return EXPLANATIONS.get(reason, unknown)
