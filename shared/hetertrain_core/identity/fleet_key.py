"""Decides which fleet key a vehicle trusts when it enrols.

The fingerprint comes from the vehicle's owner, or from a publisher's machine as the token's fifth
part. It never comes from the cloud, which could otherwise sign code for the vehicle.
"""

import re
from dataclasses import dataclass

from hetertrain_core.base.errors import SettingsError

FINGERPRINT_SOURCE = "`hetertrain publisher fingerprint` prints it on a publisher's machine"
FINGERPRINT_NEEDED = (
    "A vehicle needs the fleet key's fingerprint to accept uploaded tasks and releases, and this "
    f"enrolment token lacks it, because the cloud must not choose that key. {FINGERPRINT_SOURCE}. "
    "Add `--fleet-key FINGERPRINT` to `hetertrain vehicle enroll`, or `--no-fleet-key` if the "
    "vehicle takes no code or releases."
)


def read_fingerprint(text: str) -> str:
    """Return a fleet key's fingerprint as settings store it.

    Raises:
        SettingsError: the text is not one.
    """
    fingerprint = text.strip().lower()
    if not re.fullmatch(r"[0-9a-f]{64}", fingerprint):
        raise SettingsError(
            f"the fleet key's fingerprint has 64 hexadecimal digits: {FINGERPRINT_SOURCE}"
        )
    return fingerprint


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetKeyChoice:
    """What a vehicle's owner says about the fleet key."""

    fingerprint: str | None = None
    is_declined: bool = False
    """The vehicle takes no code or releases."""
    replaces: bool = False
    """A new key may replace the one that the vehicle trusts."""

    def decide(self, *, in_token: str | None, trusted: str) -> str | None:
        """Return the fingerprint to store, or None to store none. ``trusted`` is the one that the
        vehicle's settings have already, if any.

        Raises:
            SettingsError: there is none and the owner has not declined one, or two disagree.
        """
        if self.is_declined:
            if trusted:
                raise SettingsError(
                    f"this vehicle trusts the fleet key {trusted}: remove fleet_key from its "
                    "settings, or leave out --no-fleet-key"
                )
            return None
        named = in_token if self.fingerprint is None else read_fingerprint(self.fingerprint)
        if in_token not in (None, named):
            raise SettingsError(
                f"--fleet-key is {named}, but the enrolment token names {in_token}: ask the "
                "fleet's publisher which one is right"
            )
        if named is None and not trusted:
            raise SettingsError(f"nothing was enrolled. {FINGERPRINT_NEEDED}")
        if trusted and named not in (None, trusted) and not self.replaces:
            raise SettingsError(
                f"this vehicle trusts the fleet key {trusted}, but the enrolment names {named}: "
                "if the fleet's publisher confirms that, add --replace-fleet-key"
            )
        return named


NOTHING_SAID = FleetKeyChoice()
NO_FLEET_KEY = FleetKeyChoice(is_declined=True)
