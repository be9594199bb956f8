"""What became of a trial's updates: how many were clamped or refused, why, and what to do."""

from dataclasses import dataclass, replace

from hetertrain_cloud.text.refusal_help import explanation
from hetertrain_lab.sim.fleet import SimulationResult
from hetertrain_lab.sim.refusals import ExplainedFleet, Refusals

UPDATES_MIN = 3
"""A run with fewer merged or refused updates for each vehicle gets a warning."""
CLAMP_CAUSE = (
    "A weight or a buffer moved further than one update may carry, as with large inputs or "
    "targets. The rest had to be learnt again, which slows the fleet but not the baselines."
)
CLAMP_REMEDY = (
    "Scale inputs and targets to about 1 with constants, or train longer: the limit grows with "
    "the fleet's updates."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Updates:
    """The counts of one run's updates, and the warnings that follow from them."""

    num_sent: int
    num_clamped: int
    refused: dict[str, int]
    """The number of refused updates, by reason."""
    warnings: tuple[str, ...]

    @property
    def text(self) -> str:
        """A sentence with all counts, including refusals that deserve no warning."""
        reasons = ", ".join(f"{reason}: {count:,}" for reason, count in self.refused.items())
        return (
            f"The vehicles sent {self.num_sent:,} updates: {self.num_clamped:,} clamped, "
            f"{sum(self.refused.values()):,} refused{reasons and f' ({reasons})'}."
        )

    def results(self) -> dict[str, object]:
        """Return the updates' keys of ``--json``."""
        rows = [("clamped", self.num_clamped, CLAMP_CAUSE, CLAMP_REMEDY)]
        for reason, count in self.refused.items():
            meaning = explanation(reason)
            rows.append((reason, count, meaning.text, meaning.advice))
        return {
            "updates": self.num_sent,
            "clamped": self.num_clamped,
            "refused": self.refused,
            "update_problems": {
                name: {"count": count, "cause": cause, "remedy": remedy}
                for name, count, cause, remedy in rows
                if count
            },
        }


def count_updates(fleet: ExplainedFleet, result: SimulationResult) -> Updates:
    """Count the updates of a fleet that has run."""
    num_sent = sum(usage.updates for usage in result.vehicles.values())
    num_clamped = sum(vehicle.num_clamped for vehicle in fleet.vehicles)
    updates = summarise_updates(fleet.refusals, num_sent, result.updates, num_clamped)
    if result.updates + sum(updates.refused.values()) >= UPDATES_MIN * len(fleet.vehicles):
        return updates
    flag = "--days" if fleet.scenario.has_schedule else "--steps"
    warning = (
        f"the run merged only {result.updates} updates of {len(fleet.vehicles)} vehicles, "
        f"too few to show what the fleet learns: use more {flag}"
    )
    return replace(updates, warnings=(*updates.warnings, warning))


def summarise_updates(
    refusals: Refusals, num_sent: int, num_merged: int, num_clamped: int
) -> Updates:
    """Return a run's counts, with the warnings about its refused and its clamped updates."""
    warnings = refusals.warnings(num_merged)
    if num_clamped:
        warnings.append(
            f"{num_clamped} of {num_sent} updates were clamped. {CLAMP_CAUSE} {CLAMP_REMEDY}"
        )
    return Updates(
        num_sent=num_sent,
        num_clamped=num_clamped,
        refused=refusals.counts,
        warnings=tuple(warnings),
    )
