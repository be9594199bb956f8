"""What an entry of the audit trail did, in the same words for the console and the commands."""

from typing import TYPE_CHECKING

from hetertrain_cloud.text.labels import label

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.system import Entry


def change(entry: Entry) -> str:
    """Name an entry's action. One action stands for all changes of a user, so its values count."""
    before, after, parts = entry.before or {}, entry.after or {}, []
    if entry.action == "user_changed":
        if before.get("is_active") != after.get("is_active"):
            parts.append("user reactivated" if after.get("is_active") else "user deactivated")
        if before.get("role") != after.get("role"):
            parts.append(f"role changed from {before.get('role')} to {after.get('role')}")
        if "password" in after:
            parts.append("password set")
    return ", ".join(parts) or label(entry.action)
