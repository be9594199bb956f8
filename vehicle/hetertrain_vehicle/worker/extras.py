"""What an update discloses beside its delta. The job's description decides, because a signed plan
names its digest. An invitation is not signed, so it can only ask for less."""

from typing import NamedTuple

from hetertrain_core.protocol.description import ModelDescription


class Extras(NamedTuple):
    """Whether a job takes each of these fields of ``Update``."""

    moments: bool = True
    batch_norm: bool = True
    classes: bool = True

    @classmethod
    def of(cls, job: ModelDescription) -> Extras:
        """Return what a job's description asks for."""
        return cls(not job.keeps_own_moments, not job.keeps_batch_norm, not job.keeps_logits)


NO_EXTRAS = Extras(moments=False, batch_norm=False, classes=False)
