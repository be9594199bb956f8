"""Enrolling a whole fleet, as a factory does."""

from __future__ import annotations

import pytest
from sqlalchemy import event

from hetertrain_cloud.control.api.enrolment_tokens import ENROLMENTS_PER_MINUTE
from hetertrain_cloud.server.leader import orders
from tests.support.cloud.control import Bench, code, enrol
from tests.support.simulation.years import Years


def test_only_enrolments_that_add_no_node_count_against_an_address(bench: Bench) -> None:
    client = bench.client()
    claim = bench.claim(client, uses=3)
    bench.limit_calls()
    for _ in range(ENROLMENTS_PER_MINUTE - 1):
        bench.app.state.limiter.take("enrolment", "192.0.2.1", ENROLMENTS_PER_MINUTE, 60.0)

    def post(name: str):
        return client.post(
            "/api/v1/enrolments", json={"claim": claim, "request": bench.request(name)}
        )

    assert all(post(name).is_success for name in ("car-1", "car-2", "car-3", "car-3"))
    assert code(post("car-3")) == "too_often"


def test_a_new_vehicle_is_assigned_without_a_walk_over_the_fleet(
    tmp_path, monkeypatch: pytest.MonkeyPatch
) -> None:
    years, looked_at = Years(tmp_path, monkeypatch), []
    enrol(years.bench, years.admin, ["car-1", "car-2"])
    years.pass_days(0)
    frames = orders.Rollouts.frames
    monkeypatch.setattr(
        orders.Rollouts, "frames", lambda *given: looked_at.append(given[1]) or frames(*given)
    )

    enrol(years.bench, years.admin, ["car-3"])
    years.pass_days(0)

    assert looked_at == ["car-3"]
    assert years.retained["ht/1/node/car-3/jobs"].jobs[0].job == "fleet"
    years.plane.database.close()


@pytest.mark.slow
def test_the_database_works_no_more_for_a_second_of_upkeep_in_a_larger_fleet(
    tmp_path, monkeypatch: pytest.MonkeyPatch
) -> None:
    years, steps = Years(tmp_path, monkeypatch), []

    @event.listens_for(years.plane.database.engine, "checkout")
    def count_steps(connection, *_) -> None:
        connection.set_progress_handler(lambda: steps.append(1), 1)

    def num_steps(names: list[str]) -> int:
        enrol(years.bench, years.admin, names)
        years.pass_days(0)
        steps.clear()
        years.pass_days(0)
        return len(steps)

    small = num_steps(["car-0"])
    assert 0 < num_steps([f"car-{number}" for number in range(1, 20)]) <= small
    years.plane.database.close()
