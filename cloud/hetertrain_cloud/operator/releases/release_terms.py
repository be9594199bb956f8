"""The terms of a release that its publisher decides, and their comparison with a manifest.

The other fields of a manifest describe the exported model, which only the cloud knows.
"""

import json
import shlex
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from hetertrain_cloud.operator.releases.proofs import name_of
from hetertrain_core.base.errors import CredentialError
from hetertrain_core.releases.release import NO_WATCH, Manifest

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.releases import ReleaseStory


@dataclass(frozen=True, slots=True)
class ReleaseTerms:
    """What a publisher agrees to. Each field is an argument of ``release sign``."""

    name: str
    job: str
    version: int
    watch: str
    reports: int
    shadow: bool

    @classmethod
    def of(cls, manifest: Manifest, *, shadow: bool) -> ReleaseTerms:
        """Return the terms that a manifest states."""
        job = manifest.trained_by or manifest.job
        return cls(
            name_of(manifest), job, manifest.version, manifest.watch, manifest.reports, shadow
        )

    @classmethod
    def shown(cls, release: ReleaseStory) -> ReleaseTerms:
        """Return the terms in the cloud's description of a release, which nothing proves.

        Raises:
            TypeError: it does not say clearly whether the release is a shadow.
        """
        # The other terms are compared with the manifest, which does not state this one.
        if not isinstance(release.origin.is_shadow, bool):
            raise TypeError("is_shadow is neither true nor false")
        return cls(
            name=release.name,
            job=release.job,
            version=release.version,
            watch=release.watch,
            reports=release.reports_min,
            shadow=release.origin.is_shadow,
        )

    def __str__(self) -> str:
        kind = "as a shadow" if self.shadow else "for use"
        rule = f"the rule '{self.watch}' and {self.reports:,} reports" if self.watch else "no rule"
        return f"{self.name} {kind}: version {self.version} of {self.job}, with {rule}"

    @property
    def command(self) -> str:
        """The command that signs these terms and no others."""
        values = asdict(self) | {"watch": self.watch or NO_WATCH}
        names = ("job", "version", "watch", "reports")
        flags = (f"--{n} {shlex.quote(str(values[n]))}" for n in names)
        kind = "--shadow" if self.shadow else "--no-shadow"
        return " ".join(("release sign", shlex.quote(self.name), *flags, kind))

    def require(self, offered: ReleaseTerms) -> None:
        """Raise ``CredentialError`` unless the cloud has offered exactly these terms."""
        for name, wanted in asdict(self).items():
            if (found := getattr(offered, name)) != wanted:
                raise CredentialError(
                    f"not signed: the release's {name} is {found!r}, but should be {wanted!r}. "
                    "If your command is right, the cloud may be compromised"
                )


def read_manifest(text: bytes) -> Manifest:
    """Parse a manifest that is to be signed.

    Raises:
        CredentialError: another program could read more from it, or something else.
    """
    fields = json.loads(text, object_pairs_hook=_without_repeats)
    if unknown := fields.keys() - Manifest.model_fields.keys():
        raise CredentialError(
            f"not signed: the manifest has the unknown field {min(unknown)!r}. Upgrade this command"
        )
    return Manifest.model_validate_json(text)


def _without_repeats(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(fields := dict(pairs)) != len(pairs):
        raise CredentialError("not signed: the manifest repeats a field, so it is ambiguous")
    return fields
