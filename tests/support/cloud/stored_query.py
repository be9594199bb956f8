"""A question with a result, for a console whose fleet is too small to answer one."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import numpy as np

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.query_tables import QueryRow
from hetertrain_cloud.decisions.private_estimates import estimate
from hetertrain_core.identity.security import utc_now
from hetertrain_core.privacy.plan import Scope, make_terms
from hetertrain_core.privacy.statistics import Column, Definition, answer_vector
from tests.support.cloud.queries import METRES


def store_result(database_file: Path, name: str, text: str) -> None:
    """Store what 1,000 vehicles might have answered; ``text`` is a column that none has, and the
    reason of a refusal.
    """
    assert database_file.exists()
    definition = Definition(file="trips.csv", columns=(METRES, Column(name=text, low=0, high=1)))
    scope, rng = Scope(purpose="statistics", subject=name, digest=""), np.random.default_rng(1)
    terms = make_terms(scope, size=definition.size, clip=definition.clip, epsilon=2, reports=1)
    vectors = [answer_vector(definition, [rng.gamma(2, 200, 300).tolist(), []]) for _ in range(20)]
    total = 50 * np.sum(vectors, axis=0) + rng.normal(0, terms.noise_deviation, definition.size)
    columns = estimate(definition, total.tolist(), 1000, terms.noise_deviation)
    question = QueryRow(
        name=name,
        instance="",
        asked=definition.model_dump(mode="json"),
        epsilon=2.0,
        terms=terms.encode(),
        key_holder="cloud",
        key_holder_label="cloud (the cloud is trusted)",
        has_key=False,
        labels={},
        eligible=1100,
        sampled=1100,
        enough=1000,
        answered=1000,
        refused=40,
        refusals={text: 40},
        state="done",
        result=[column.model_dump(mode="json") for column in columns],
        created_by="anna",
        created_at=utc_now(),
        closes_at=utc_now(),
    )
    with closing(Database(f"sqlite:///{database_file}")) as database, database.begin() as session:
        session.add(question)
