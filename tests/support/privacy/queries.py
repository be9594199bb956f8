"""A question for a vehicle, and the budget that it has spent."""

from __future__ import annotations

from hetertrain_cloud.key_holder.holder import KeyHolder
from hetertrain_core.privacy.plan import Scope, make_terms
from hetertrain_core.privacy.records import sha256
from hetertrain_core.protocol.exchanges.queries import Question
from hetertrain_core.storage.ledger import MemoryLedger
from tests.support.cloud.queries import DEFINITION

HOLDER = KeyHolder(MemoryLedger())


def question(name="q", epsilon=1.0, definition=DEFINITION, **changed):
    scope = Scope(purpose="statistics", subject=name, digest=sha256(definition.encode()))
    terms = {"size": definition.size, "clip": definition.clip, "reports": 1} | changed
    plan = HOLDER.make_plan(make_terms(scope, epsilon=epsilon, instance=repr(changed), **terms))
    return Question(node="car", name=name, definition=definition.encode(), plan=plan.encoded)


def spent(settings):
    return settings.privacy_budget(is_read_only=True).describe()
