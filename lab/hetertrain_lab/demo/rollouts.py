"""The releases of the console's demo: a good model, an untrained one, and a newer good one.

The demo only creates and signs them, as a publisher would. The vehicles and the cloud decide what
becomes of each, and the demo reports what they have decided.
"""

import base64
import time
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass

from hetertrain_cloud.client import routes
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.operator.releases.publishers import Signer
from hetertrain_cloud.operator.transport import Client
from hetertrain_cloud.schemas.releases import ReleaseStory
from hetertrain_cloud.text.labels import label
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.releases.packages.packages import sign_release

RULES = {
    "driving": ("mae <= 1", "mae <= 1.1 * current"),
    "digits": ("accuracy >= 0.3", "accuracy >= 0.9 * current"),
}
"""By task, the rule of the first release, which has no predecessor, and that of the later ones."""
GOOD_SCORE, VERSIONS_MAX = 0.7, 30
"""A release waits for a new best version with this R² or accuracy. A fleet that lacks some classes
never gets there, so after so many more versions its newest kept version will do."""
CANARY_SHARE = 0.3
ON_PURPOSE = ("version_worse", "group_worse")
"""The cloud would refuse the untrained model, which the demo releases to show a rollback."""
WAIT_SECONDS_MAX = 900.0


@dataclass(frozen=True, slots=True)
class DemoRollouts:
    """Releases the models of one job, which is named after its task."""

    client: Client
    signer: Signer
    job: str

    def steps(self) -> Iterator[str]:
        """Do the next step at each iteration, and yield a line of news, or else an empty one.

        A failure ends the releases and not the demo, since its user may have changed the fleet.
        """
        try:
            yield from self._release_all()
        except HetertrainError as error:
            yield f"The demo makes no further releases: {error}"

    def _release_all(self) -> Iterator[str]:
        first, later = RULES[self.job]
        version = yield from self._await_version(after=0)
        good = yield from self._release(version, f"{first} for 10s", 1.0)
        yield f"{good}: version {version} goes to all vehicles"
        yield from self._await_end(good, Phase.COMPLETE)
        bad = yield from self._release(0, f"{later} for 10s", CANARY_SHARE, accept=ON_PURPOSE)
        yield f"{bad}: the untrained version 0 goes to {CANARY_SHARE:.0%} of them, and should fail"
        yield from self._await_end(bad, Phase.TAKEN_BACK)
        version = yield from self._await_version(after=version)
        canary = yield from self._release(version, f"{later} for 1h", CANARY_SHARE)
        yield f"{canary}: version {version} is a canary for an hour on {CANARY_SHARE:.0%} of them"

    def _await_version(self, *, after: int) -> Generator[str, None, int]:
        """Return a version that is newer than ``after``, and worth a release."""
        for _ in _waiting(f"a version after {after}"):
            if (version := self._choose(after)) > after:
                break
            yield ""
        return version

    def _choose(self, after: int) -> int:
        """Return the version to release now, or at most ``after`` if there is none yet."""
        job = self.client.send(routes.show_job(self.job))
        score = job.best_metrics.get(job.headline.name, 0.0) if job.headline else 0.0
        if job.best is not None and job.best > after and score >= GOOD_SCORE:
            return job.best
        if (job.version or 0) < after + VERSIONS_MAX:
            return after
        kept = self.client.send(routes.list_versions(self.job, is_kept=True, limit=1)).items
        return kept[0].version if kept else after

    def _release(
        self, version: int, watch: str, share: float, accept: Sequence[str] = ()
    ) -> Generator[str, None, str]:
        """Create a release, sign it once it is exported, and return its name."""
        wanted = {"job": self.job, "version": version, "watch": watch, "share": share}
        name = self.client.send(routes.create_release(body=wanted | {"accept": [*accept]})).name
        release = yield from self._await(name, Phase.EXPORTING, Phase.UNSIGNED)
        signed = sign_release(release.manifest.encode(), *self.signer)
        signature = {
            "publisher": signed.publisher,
            "publishers": base64.b64encode(signed.publishers).decode(),
            "signature": base64.b64encode(signed.signature).decode(),
        }
        self.client.send(routes.sign_release(name, body=signature))
        return name

    def _await_end(self, name: str, expected: Phase) -> Iterator[str]:
        yield _state((yield from self._await(name, Phase.ROLLING_OUT, expected)))

    def _await(self, name: str, now: Phase, expected: Phase) -> Generator[str, None, ReleaseStory]:
        """Return a release once it has left a phase, or raise if the next is not ``expected``."""
        for _ in _waiting(f"{name}, which is still {label(now)}"):
            release = self.client.send(routes.show_release(name))
            if release.state != now:
                break
            yield ""
        if release.state != expected:
            raise HetertrainError(_state(release))
        return release


def _state(release: ReleaseStory) -> str:
    return f"{release.name}: {label(release.state)}" + f" ({release.reason})" * bool(release.reason)


def _waiting(what: str) -> Iterator[None]:
    """Yield for ``WAIT_SECONDS_MAX``, and then raise."""
    give_up_at = time.monotonic() + WAIT_SECONDS_MAX
    while time.monotonic() < give_up_at:
        yield
    raise HetertrainError(f"it has waited {WAIT_SECONDS_MAX:.0f} s for {what}")
