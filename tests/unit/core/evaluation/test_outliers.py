"""Which results differ from a fleet's, and what follows for a node over several rounds."""

from dataclasses import replace
from math import inf, nan

import pytest

from hetertrain_cloud.evaluation.rounds import FRESH_SECONDS, ROSTER_SECONDS, RoundEntry
from hetertrain_cloud.evaluation.watch import OutlierWatch
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.store.suspects import SUSPECTS_NOTE
from hetertrain_core.evaluation.evaluation import Headline, Result
from hetertrain_core.evaluation.messages import Candidate
from hetertrain_core.evaluation.outliers import AGREEMENT, agreement, compare, with_agreement

ERROR, SCORE = Headline("m", "min"), Headline("m", "max")
SOUND, STUCK = (1.0, 0.9), (3.0, 0.0)


def results(odd, usual=SOUND, version=1, others=3):
    """``odd`` and ``usual`` are a value and an agreement, or a value alone."""
    said = {"odd": odd} | {f"car-{n}": usual for n in range(others)}
    return {
        node: with_agreement(
            Result(
                node=node,
                metrics=dict(zip(("m", AGREEMENT), values, strict=False)),
                version=version,
                request=version,
            )
        )
        for node, values in said.items()
    }


@pytest.mark.parametrize(
    ("headline", "odd", "usual", "verdict"),
    [
        (ERROR, (3.0, 0.0), SOUND, "unrelated"),
        (ERROR, (2.0, 0.0), SOUND, ""),  # one class, which the model fits
        (ERROR, (9.0, -0.6), SOUND, "unrelated"),
        (ERROR, (9.0, 0.3), SOUND, "differs"),
        (ERROR, (700.0, 0.8), SOUND, ""),  # a lone bus that the model has learnt
        (ERROR, (2.0, 0.0), (1.0, 0.1), ""),  # nothing is learnt yet
        (ERROR, (200.0, 0.0), (1.0, 0.1), "differs"),
        (ERROR, (900.0, 0.0), (1.0, 0.1), "unrelated"),
        (ERROR, (20.0, 0.1), (1.0, 0.5), ""),  # its kind is yet to be learnt
        (ERROR, (100.0,), (0.2,), "differs"),  # a loop of the user's own
        (ERROR, (600.0,), (0.2,), "unrelated"),
        (ERROR, (100.0, nan), (0.2, 0.9), "differs"),
        (ERROR, (1.5,), (0.2,), ""),
        (ERROR, (5.0,), (-1.0,), ""),
        (SCORE, (1.0, 0.0), (0.95, 0.9), ""),  # one class, which the model knows
        (SCORE, (0.1, 0.0), (0.95, 0.9), "unrelated"),
        (SCORE, (0.98,), (1.0,), ""),
        (SCORE, (10.0,), (95.0,), "differs"),
        (SCORE, (-1e38,), (0.9,), "unrelated"),
        (SCORE, (-100.0,), (-0.2,), "differs"),
    ],
)
def test_a_result_differs_by_its_agreement_or_else_by_its_error(headline, odd, usual, verdict):
    found = compare(headline, results(odd, usual).values())
    differing = {node: each.is_unrelated for node, each in found.items() if each.differs}
    assert differing == ({"odd": verdict == "unrelated"} if verdict else {})


@pytest.mark.parametrize(
    ("odd", "is_unrelated"), [((500.0, 0.02), False), ((2e5, 0.02), True), (STUCK, True)]
)
def test_the_peer_of_a_car_that_is_far_off_is_not_unrelated_but_another_fault_is(odd, is_unrelated):
    worst = replace(results((5e6, 0.0))["odd"], node="worst")
    found = compare(ERROR, [worst, *results(odd).values()])
    assert (found["worst"].is_unrelated, found["odd"].is_unrelated) == (True, is_unrelated)


@pytest.mark.parametrize(("name", "is_stuck"), [("val_mae", True), ("loss", False)])
def test_a_constant_target_that_the_model_fits_is_a_fault_only_in_a_regression(name, is_stuck):
    named = [replace(r, metrics={name: r.metrics["m"]}) for r in results((0.5, 0.0)).values()]
    found = compare(Headline(name, "min"), named)["odd"]
    assert found.is_stuck is found.is_unrelated is is_stuck


def test_two_nodes_are_no_fleet_to_differ_from():
    assert compare(ERROR, results((900.0, 0.0), others=1).values()) == {}


@pytest.mark.parametrize(("value", "chance"), [(nan, 1), (1, inf), (0, 0), (-2, -1)])
def test_an_agreement_needs_two_finite_errors(value, chance):
    assert agreement(ERROR, value, chance) is None


def entry(version, odd):
    candidate = Candidate(request=version, version=version, blob="0" * 64)
    return RoundEntry(candidate, "", 0.0, is_complete=True, results=results(odd, version=version))


def states(watch, *rounds, first=1, untrained=()):
    """Return for each round "U" if the node is named and unrelated, or "n" if it is only named."""
    found = []
    for version, odd in enumerate(rounds, first):
        for _ in range(2):  # Each late answer has a round judged again.
            watch.judge([entry(version, odd)], ERROR, 0.0, (), untrained)
        suspect = watch.suspects.get("odd")
        is_named = suspect is not None and suspect.is_named
        found.append("." if not is_named else "U" if watch.doubted else "n")
    return "".join(found)


def test_two_results_in_a_row_name_a_node_and_two_clear_it():
    assert states(OutlierWatch(), STUCK, SOUND, SOUND, STUCK, STUCK, SOUND, SOUND) == "....Un."


@pytest.mark.parametrize(("newer", "num_unrelated"), [(SOUND, 0), (STUCK, 2), (None, 2)])
def test_the_newest_version_of_a_round_decides_on_a_node(newer, num_unrelated):
    watch, best = OutlierWatch(), entry(1, STUCK)
    watch.judge([best], ERROR, 0.0, ())
    best.results = {node: replace(each, request=3) for node, each in best.results.items()}
    rivals = [entry(2, newer)] if newer else []
    awaited = [replace(each, is_complete=False, results={}) for each in rivals]
    for others in (awaited, rivals):
        watch.judge([best, *others], ERROR, 2 * FRESH_SECONDS, ())
    assert watch.suspects["odd"].num_unrelated == num_unrelated


@pytest.mark.parametrize(("error", "wanted"), [(900.0, ".nnn."), (9000.0, ".UUn.")])
def test_an_error_alone_names_a_node_and_only_a_gross_one_counts_as_unrelated(error, wanted):
    assert states(OutlierWatch(), (error,), (error,), (error,), (1.0,), (1.0,)) == wanted


@pytest.mark.parametrize(("odd", "wanted"), [(STUCK, ".U"), ((9000.0,), "..")])
def test_an_initial_model_is_evidence_only_with_an_agreement(odd, wanted):
    assert states(OutlierWatch(), odd, odd, untrained={1}) == wanted


@pytest.mark.parametrize(
    ("updates", "error", "is_stalled"), [(3, 8.9, True), (3, 8.0, False), (2, 8.9, False)]
)
def test_a_node_has_stalled_if_its_training_has_not_lowered_its_error(updates, error, is_stalled):
    (watch := OutlierWatch()).count(["odd"] * updates, 2)
    states(watch, (9.0, 0.0), (error, 0.0))
    assert watch.suspects["odd"].is_stalled is is_stalled


@pytest.mark.parametrize("lacking", [(), (1.0,), (nan, 0.9), (inf, 0.9), (1.0, nan), (1.0, 7.0)])
def test_missing_or_non_finite_evidence_clears_nobody(lacking):
    assert states(OutlierWatch(), STUCK, STUCK, lacking, lacking, lacking) == ".UUUU"


def test_a_restart_counts_no_result_twice_and_keeps_the_version_from_before():
    states(watch := OutlierWatch(), SOUND, SOUND, STUCK)
    watch = OutlierWatch(SUSPECTS_NOTE.from_json(SUSPECTS_NOTE.to_json(watch.suspects)))
    assert states(watch, STUCK, STUCK, first=3) == ".U"
    assert watch.kept == {2}


def test_an_included_node_is_no_suspect_and_one_that_is_away_only_if_it_is_suspended():
    for is_suspended in (False, True):
        states(watch := OutlierWatch(), STUCK, STUCK)
        watch.suspects["odd"] = replace(watch.suspects["odd"], is_suspended=is_suspended)
        watch.judge([], ERROR, ROSTER_SECONDS + 1, ())
        assert bool(watch.suspects) is is_suspended
    watch.judge([entry(3, STUCK)], ERROR, 0.0, {"odd"})
    assert not watch.suspects


@pytest.mark.parametrize(
    ("given", "wanted"),
    [
        ({"evaluate_on_nodes": True}, "suspend"),
        ({"evaluate_on_nodes": True, "outliers": "alert"}, "alert"),
        ({}, "suspend"),
        ({"outliers": "suspend"}, "suspend"),
        ({"privacy": {}}, "suspend"),
        ({"privacy": {}, "outliers": "alert"}, "alert"),
    ],
)
def test_suspension_is_the_default_wherever_nodes_evaluate(given, wanted):
    assert JobOptions.model_validate(given).outliers == wanted
