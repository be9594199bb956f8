"""Tells how to let a Mosquitto read our files where AppArmor confines it, as Ubuntu 26.04 does."""

import re
from pathlib import Path

SHIPPED_RULES = Path(__file__).with_name("mosquitto.apparmor")
_UNREADABLE = re.compile(r"Unable to (open|load) .*(file|certificate)", re.IGNORECASE)


def rules_for(folder: Path, options: str) -> list[str]:
    """Return the rules for a Mosquitto that runs in ``folder`` with these options."""
    outside = re.findall(r"^\w+file (\.\./\S+)$", options, re.MULTILINE)
    return [
        f'"{_literal(folder)}/{{,**}}" r,',
        f'"{_literal(folder)}/*.json{{,.new}}" rw,',
        *(f'"{_literal(folder / name)}" r,' for name in outside),
    ]


def remedy(said: str, folder: Path, options: str) -> str:
    """Return advice if Mosquitto has ``said`` that it cannot read a file; otherwise nothing."""
    if not _UNREADABLE.search(said):
        return ""
    return (
        "If AppArmor confines it, as on Ubuntu 26.04, add these rules to "
        f"/etc/apparmor.d/local/mosquitto: `{' '.join(rules_for(folder, options))}`. Then run "
        "`apparmor_parser -r /etc/apparmor.d/mosquitto`. The rules for the manual's folders are in "
        f"{SHIPPED_RULES}"
    )


def _literal(path: Path) -> str:
    """Spell a path as the kernel sees it, with octal escapes for what AppArmor would expand."""
    return re.sub(r'[\\"*?\[\]{}^@\x00-\x1f]', lambda c: f"\\{ord(c[0]):03o}", str(path.resolve()))
