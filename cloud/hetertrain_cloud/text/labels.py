"""The words that commands and the console show in place of the API's identifiers."""

_LABELS = {
    "cell": "shard",
    "cell_added": "shard added",
    "cell_drained": "shard drained",
    "cell_lost": "shard lost",
    "cell_removed": "shard removed",
    "cell_resumed": "shard resumed",
    "claim": "enrolment token",
    "claim_created": "enrolment token created",
    "claim_expiring": "enrolment token expiring",
    "claim_revoked": "enrolment token revoked",
    "claims": "enrolment tokens",
    "decayed": "degraded",
    "edge": "gateway",
    "not_eligible": "blocked",
    "not_heard": "not reporting",
    "not_told": "assignment pending",
    "question": "query",
    "question_cancelled": "query cancelled",
    "question_closed": "query closed",
    "question_created": "query created",
    "question_deleted": "query deleted",
    "question_done": "query done",
    "question_failed": "query failed",
    "question_opened": "query opened",
    "release_decayed": "release degraded",
    "release_taken_back": "release rolled back",
    "resting": "idle (job not running)",
    "standby": "idle",
    "taken_back": "rolled back",
    "tier_changed": "bandwidth class changed",
    "version_promoted": "version kept",
}


def label(identifier: str) -> str:
    """Return the manual's words for a state, kind or key, such as "rolled back" for ``taken_back``.

    Any other identifier only has its underscores replaced, so never pass a name that a user chose.
    """
    return _LABELS.get(identifier, identifier.replace("_", " "))
