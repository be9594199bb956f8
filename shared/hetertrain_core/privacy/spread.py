"""Spreads each vehicle's reports over a job's batches.

Otherwise the vehicles that are online most would spend their reports on the first batches, and the
model would forget their data. Aggregator, gateway and vehicle compute the same schedule, each from
the reports that it has seen. No privacy guarantee rests on it.
"""

import hashlib

from hetertrain_core.privacy.plan import Terms

_PHASE_BITS = 32


def due_batch(terms: Terms, node: str, sent: int) -> int:
    """Return the first ``Call.batch`` for the next report of a vehicle that has ``sent`` some.

    The job has ``terms.reports`` equal periods, and report j is due from a point in period j - 1
    that the vehicle's name fixes. 0: any batch, as for the first report, and with correlated noise,
    whose gap spreads the reports.
    """
    if not sent or terms.batches is None or terms.correlation is not None:
        return 0
    digest = hashlib.sha256(f"{terms.scope.subject} {node}".encode()).digest()
    periods = ((sent - 1) << _PHASE_BITS) + int.from_bytes(digest[: _PHASE_BITS // 8])
    return 1 + (periods * terms.batches // terms.reports >> _PHASE_BITS)
