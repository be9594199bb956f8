"""Which nodes of a job do not count, in training, evaluation or any quorum."""

from dataclasses import dataclass

LEFT_OUT = "it does not count in this job: it is excluded or suspended, or has left"


@dataclass(frozen=True, slots=True, kw_only=True)
class Exclusions:
    """Names of vehicles. The aggregator decides ``suspended``, the control plane the others."""

    excluded: frozenset[str] = frozenset()
    """By an operator."""
    included: frozenset[str] = frozenset()
    """By an operator, so they are never suspended."""
    departed: frozenset[str] = frozenset()
    """Revoked, decommissioned, or without the job's labels."""
    suspended: frozenset[str] = frozenset()
    forgotten: frozenset[str] = frozenset()
    """Erased: what still arrives of them is not recorded either."""
    elsewhere: frozenset[str] = frozenset()
    """Assigned to another job. Nothing waits for them, but what they deliver still counts."""

    def distrusted(self) -> frozenset[str]:
        """Name the nodes that are left out because of their data."""
        return self.excluded | (self.suspended - self.included)

    def left_out(self) -> frozenset[str]:
        """Name all nodes that do not count."""
        return self.distrusted() | self.departed | self.forgotten
