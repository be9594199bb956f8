"""Without options, ``release create`` refuses a version that is known to be worse, and no other."""

import pytest

from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_core.releases.release import Manifest
from tests.support.cloud.control import JOB, code, enrol
from tests.support.cloud.jobs.comparisons import Rounds
from tests.support.cloud.releases import PATH, create, run, weights_only

__all__ = ["run", "weights_only"]
pytestmark = pytest.mark.usefixtures("weights_only")
ONES, TWOS = [1.0] * 8, [2.0] * 8


@pytest.fixture
def rounds(bench):
    """A job with four cars in the north, and then four in the south."""
    client = bench.client()
    assert client.post("/api/v1/jobs", json=JOB).is_success
    for region, cars in (("north", range(4)), ("south", range(4, 8))):
        enrol(bench, client, [f"car-{each}" for each in cars], labels={"region": region})
    return Rounds(bench)


@pytest.fixture
def released(rounds):
    """Its version 7 has an error of 1 on each car, and is in use as fleet-1."""
    rounds.play(7, {7: ONES})
    rounds.release()
    return rounds


def attempt(rounds, **more):
    answer = rounds.bench.client().post(PATH, json={"job": rounds.job} | more)
    return "created" if answer.is_success else code(answer)


def other_job(bench):
    assert bench.client().post("/api/v1/jobs", json=JOB | {"name": "next"}).is_success
    return Rounds(bench, "next")


def test_an_untrained_best_version_must_be_named(rounds, run):
    rounds.play(0, {0: ONES, 5: TWOS})
    ran = run("release create fleet")
    assert ran.code == 11
    assert "version_untrained: the best version, 0, is untrained" in ran.err
    assert "its mae is 1 against 2 of version 5" in ran.err
    assert attempt(rounds, if_better=0.0) == "nothing_measured"
    assert run("release create fleet --version 0").code == 0


@pytest.mark.slow
def test_all_refusals_are_named_at_once_and_each_must_be_accepted(released, run):
    released.play(7, {9: TWOS, 7: ONES})
    line = "release create fleet --version 9 --watch 'accuracy <= 0.9 for 1h'"
    first, second, last = run(line).err.splitlines()
    assert "rule_reversed: the --watch rule" in first
    assert second.startswith(
        "version_worse: version 9 is clearly worse than fleet-1 (version 7) on the same held-out "
        "data: its mae is 2 against 1 on 8 vehicles. "
    )
    assert last.endswith("add --accept rule_reversed --accept version_worse")
    assert run(f"{line} --accept rule_reversed").code == 11
    codes = ["rule_reversed", "version_worse"]
    made = create(released.bench.client(), version=9, watch="mae >= 1 for 1h", accept=codes)
    assert [each["code"] for each in made["origin"]["accepted"]] == codes


def test_waiving_the_metrics_does_not_accept_a_worse_version(released):
    released.play(7, {9: TWOS, 7: ONES})
    assert attempt(released, version=9, without_metrics=True) == "version_worse"


@pytest.mark.slow
def test_a_worse_group_refuses_the_release_only_for_its_vehicles(released, run):
    released.play(9, {9: [0.5] * 4 + [3.0] * 4, 7: ONES})
    said = run("release create fleet").err
    assert "group_worse: " in said
    assert "3 against 1 on 4 vehicles where region=south" in said
    assert attempt(released, labels={"region": "south"}) == "version_worse"
    assert attempt(released, labels={"region": "north"}) == "created"


@pytest.mark.parametrize(("unit", "outcome"), [("m/s²", "created"), ("g", "version_worse")])
def test_a_jobs_errors_are_only_compared_while_its_target_means_the_same(released, unit, outcome):
    def declared(unit):
        target = {"signal": "surge", "unit": unit}
        return {"signals": ["speed"], "units": [""], "rate": 1, "window": 1, "target": target}

    with released.bench.plane.database.begin() as transaction:
        files = {"model.onnx": {"sha256": "0" * 64, "bytes": 1}}
        manifest = Manifest(job="fleet", number=1, version=7, files=files, input=declared("g"))
        transaction.get_one(Release, "fleet-1").manifest = manifest.text()
        transaction.get_one(Job, "fleet").declaration = {"input": declared(unit)}
    released.play(9, {9: [9.8] * 8})
    assert attempt(released, other_interface=True) == outcome


def test_two_broken_sensors_refuse_nothing(released):
    released.play(9, {9: [1.0] * 6 + [9000.0] * 2, 7: [1.0] * 6 + [500.0] * 2})
    assert attempt(released) == "created"


def test_after_a_drift_both_models_are_judged_on_the_new_data(released):
    released.play(9, {9: [3.0] * 8, 7: [3.0] * 8})
    assert attempt(released) == "created"


@pytest.mark.slow
def test_a_figure_from_before_a_possible_drift_refuses_nothing(released):
    released.bench.clock.move(days=30)
    other_job(released.bench).play(4, {4: [5.0] * 8})
    answer = released.bench.client().post(PATH, json={"job": "next", "model": "fleet"})
    assert "version 4 and fleet-1 have no comparable held-out results" in answer.text
    assert answer.is_success


@pytest.mark.slow
@pytest.mark.parametrize("is_deleted", [False, True])
def test_another_jobs_model_is_compared_on_data_that_is_alike(released, is_deleted):
    (second := other_job(released.bench)).play(4, {4: TWOS})
    if is_deleted:
        assert released.bench.client().delete("/api/v1/jobs/fleet").is_success
    assert attempt(second, model="fleet") == "version_worse"
    assert attempt(second, model="fleet", other_interface=True) == "created"


@pytest.mark.slow
@pytest.mark.parametrize(("error", "outcome"), [(2.0, "created"), (10.0, "version_worse")])
def test_a_version_that_was_measured_long_ago_is_refused_only_if_it_is_far_worse(
    rounds, error, outcome
):
    rounds.play(3, {3: [error] * 8})
    rounds.bench.clock.move(days=90)
    rounds.play(7, {7: ONES})
    rounds.release()
    assert attempt(rounds, version=3) == outcome


@pytest.mark.slow
def test_each_warning_is_printed_once(rounds, run):
    rounds.play(7, {7: ONES})
    ran = run("release create fleet --vehicles 9")
    assert (ran.out + ran.err).count("--vehicles is 9, but it is for 8 vehicles") == 1
    assert "--vehicles is 9" in run("release show fleet-1").out
