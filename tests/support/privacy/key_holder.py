"""A key holder, and masked reports for it."""

from __future__ import annotations

import numpy as np

from hetertrain_cloud.key_holder.holder import KeyHolder, PlanLimits
from hetertrain_cloud.key_holder.noise import simulated_noise
from hetertrain_core.privacy.masking import make_report
from hetertrain_core.privacy.plan import Scope, make_terms
from hetertrain_core.storage.ledger import MemoryLedger

SCOPE = Scope(purpose="training", subject="co2", digest="layout")
BLT = {"batches": 8, "gap": 2, "reports": 3}


def terms(**changed):
    usual = {"size": 8, "clip": 1.0, "epsilon": 4.0, "reports": 10, "batch_min": 3}
    return make_terms(SCOPE, **usual | changed)


def holder(store=None, noise=None, **limits):
    limits = PlanLimits(batch_min=3, **limits)
    return KeyHolder(store or MemoryLedger(), limits, noise=noise or simulated_noise(0))


def reports(plan, nodes="abc", number=1):
    return [make_report(plan, node, number, np.zeros(plan.terms.size)) for node in nodes]
