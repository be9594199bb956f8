"""Who is suspended, when that rolls the job back, and to which version."""

from dataclasses import replace
from math import nan

import numpy as np
import pytest
from safetensors.numpy import save_file

from hetertrain_cloud.aggregator.service import AggregatorService, AggregatorSettings
from hetertrain_cloud.evaluation.harm import Harm
from hetertrain_cloud.evaluation.rounds import RoundEntry, Rounds
from hetertrain_cloud.store.suspects import ROLLBACKS_NOTE, OwnRollback, Suspect
from hetertrain_core.evaluation.evaluation import Headline, Result
from hetertrain_core.evaluation.messages import Candidate
from hetertrain_core.evaluation.outliers import OutlierEvidence, Probed, error_ratio
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.transport import mqtt
from tests.support.builders import make_state

ERROR = Headline("m", "min")
SOUND, BEST, PREVIOUS, NEWEST = 10, 20, 30, 40
EVIDENCE = OutlierEvidence(version=NEWEST, metric="m", value=1e6, usual_value=1, nodes=4)
ODD = Suspect(
    evidence=EVIDENCE,
    sound_version=SOUND,
    at=0,
    newest=(0, 0),
    num_unrelated=2,
    is_suspended=True,
    suspended_in=NEWEST,
)


def results(*values):
    return {f"car-{n}": Result(node=f"car-{n}", metrics={"m": v}) for n, v in enumerate(values)}


def target(sound=1.0, best=3.0, newest=9.0, *, odd=ODD, earlier=(), first=0, is_complete=True):
    """The values are car 2's errors; car 0 is suspended, and car 1 will be."""
    errors = {SOUND: sound, BEST: best, PREVIOUS: best, NEWEST: newest}
    found = {version: results(1e6, 1e6, error, 0.1) for version, error in errors.items()}
    entries = {
        v: RoundEntry(Candidate(request=1, version=v, blob="0" * 32), "", 0, is_complete, found[v])
        for v in (BEST, PREVIOUS, NEWEST)
    }
    rounds = Rounds(entries, NEWEST, BEST, left_out=frozenset({"car-0"}))
    suspects = {"car-0": odd, "car-1": replace(ODD, num_unrelated=1, is_suspended=False)}
    due = Harm(rounds, ERROR, suspects, earlier, first, lambda v: found.get(v, {})).due_rollback()
    return due and due.to


def verdict(errors, *, cars=5, learnt=0.9, **odd):
    """``errors`` are the other cars' on SOUND, BEST, PREVIOUS and NEWEST, and ``learnt`` is their
    agreement with SOUND.
    """
    entries, names = {}, [f"car-{n}" for n in range(1, cars)]
    for version, error in zip((SOUND, BEST, PREVIOUS, NEWEST), errors, strict=True):
        said = {"metrics": {"m": error}, "agreement": learnt if version == SOUND else 0.9}
        found = {name: Probed(node=name, **said) for name in names}
        candidate = Candidate(request=1, version=version, blob="0" * 32)
        entries[version] = RoundEntry(candidate, "", 0, is_complete=True, results=found)
    rounds = Rounds(entries, NEWEST, PREVIOUS, dict.fromkeys(["car-0", *names], 0.0))
    suspects = {"car-0": replace(ODD, **{"is_suspended": False, "is_stalled": True} | odd)}
    harm = Harm(rounds, ERROR, suspects, (), 0, lambda version: entries[version].results)
    after = harm.verdicts()["car-0"]
    return ("trial" if after.trial == "open" else "suspended") if after.is_suspended else "trains"


STEADY, WORSE, DOUBLED, FALLING = (1, 1, 1, 1), (1, 1, 1, 1.3), (1, 2, 2, 2), (9, 4, 2, 1)
ON_TRIAL = {"is_suspended": True, "trial": "open", "suspended_in": BEST}


@pytest.mark.parametrize(
    ("errors", "given", "wanted"),
    [
        (STEADY, {}, "trains"),
        ((1, 0.9, 0.8, 0.7), {}, "trains"),
        (WORSE, {}, "suspended"),
        (WORSE, {"is_stalled": False}, "trains"),  # The model is learning the only bus.
        (WORSE, {"is_stalled": False, "num_spans": 3}, "trial"),
        (WORSE, {"cars": 300}, "trains"),
        (DOUBLED, {"is_stalled": False, "cars": 300}, "suspended"),
        (DOUBLED, {"num_unrelated": 1}, "trains"),
        (FALLING, {"learnt": 0.0}, "trial"),
        (STEADY, {"learnt": 0.0}, "trial"),  # The model has learnt nothing.
        (FALLING, {"is_stalled": False}, "trains"),
        (FALLING, {"cars": 12}, "trains"),
        (DOUBLED, {"evidence": replace(EVIDENCE, agreement=0.03)}, "trial"),
        (DOUBLED, {"evidence": replace(EVIDENCE, agreement=0.03), "trial": "passed"}, "suspended"),
        ((1, 1, 1, 2), {"evidence": replace(EVIDENCE, version=PREVIOUS)}, "trains"),
        (FALLING, ON_TRIAL, "trial"),
        (FALLING, {"evidence": replace(EVIDENCE, is_gross=True), "cars": 12}, "suspended"),
        ((9, 1, 1, 1), ON_TRIAL, "trains"),
        ((9, 1, 1, 1), ON_TRIAL | {"suspended_in": PREVIOUS}, "trial"),
        (FALLING, {"trial": "passed"}, "trains"),
        (WORSE, {"trial": "passed"}, "suspended"),
    ],
)
def test_an_unrelated_node_is_suspended_only_while_the_others_may_suffer(errors, given, wanted):
    assert verdict(errors, **given) == wanted


@pytest.mark.parametrize(
    ("agreement", "wanted"), [(-0.6, "trial"), (-0.2, "trial"), (-0.1, "trains")]
)
def test_the_model_gets_no_time_to_learn_a_contrary_node(agreement, wanted):
    evidence = replace(EVIDENCE, agreement=agreement)
    assert verdict(FALLING, evidence=evidence, is_stalled=False) == wanted


@pytest.mark.parametrize(("doubted", "best"), [((), NEWEST), (("car-0", "car-1"), BEST)])
def test_nodes_that_may_be_faulty_have_no_say_in_the_best_version(doubted, best):
    found = {BEST: results(9, 9, 1, 1, 1), NEWEST: results(1, 1, 1.1, 1.1, 1.1)}
    entries = {
        v: RoundEntry(Candidate(request=0, version=v, blob="0" * 32), "", 0, True, each)
        for v, each in found.items()
    }
    rounds = Rounds(entries, NEWEST, BEST, doubted=frozenset(doubted))
    assert rounds.winner(ERROR) == best


def test_a_job_goes_back_to_the_better_of_its_best_and_the_last_sound_version():
    assert target() == SOUND
    assert target(sound=4.0) == BEST
    assert target(odd=replace(ODD, sound_version=5)) == BEST  # That one is not kept.


def test_a_job_keeps_its_training_without_clear_harm_in_a_complete_round():
    assert target(newest=1.9) is None
    assert target(is_complete=False) is None


def test_a_contrary_node_that_has_done_harm_gets_no_trial_and_need_not_evaluate_again():
    evidence = replace(EVIDENCE, agreement=-0.2, version=PREVIOUS)
    assert verdict(WORSE, evidence=evidence, is_stalled=False) == "suspended"


def test_a_job_also_undoes_the_smaller_harm_of_a_contrary_node():
    contrary = replace(ODD, evidence=replace(EVIDENCE, agreement=-0.2))
    assert target(newest=1.3, odd=contrary) == SOUND
    assert target(newest=1.1, odd=contrary) is None


def test_only_the_round_of_a_suspension_and_the_next_are_blamed_on_it():
    assert target(odd=replace(ODD, suspended_in=PREVIOUS)) == SOUND
    assert target(odd=replace(ODD, suspended_in=BEST)) is None


def test_a_job_never_goes_back_beyond_an_operators_rollback():
    assert target(first=15) == BEST
    assert target(first=25) is None


def test_each_node_causes_one_rollback_and_on_evidence_from_after_the_last():
    last = OwnRollback(nodes=("other",), harmed=PREVIOUS, to=SOUND, is_pending=False, version=35)
    assert target(earlier=[last], first=35) == SOUND
    assert target(earlier=[replace(last, nodes=("car-0",))], first=35) is None
    assert target(earlier=[replace(last, version=45)], first=45) is None
    assert target(earlier=[replace(last, is_pending=True, version=None)]) is None


@pytest.mark.parametrize(
    ("direction", "new", "old", "ratio"),
    [
        ("min", (1, 1, 10), (1, 1, 1), 4),
        ("max", (0.7, 0.7), (0.9, 0.9), 3),
        ("max", (0.99, 0.99), (1.0, 1.0), 0.5),
        ("min", (9,), (1, 1), 0),
        ("min", (9, 9), (nan, nan), 0),
        ("min", (nan, 1), (1, 1), float("inf")),
        ("min", (-1, -1), (-9, -9), 0),
    ],
)
def test_harm_is_the_ratio_of_mean_errors_on_common_nodes(direction, new, old, ratio):
    found = error_ratio(Headline("m", direction), results(*new), results(*old))
    assert found == pytest.approx(ratio)


def test_the_service_rolls_back_without_ending_and_keeps_its_nodes(tmp_path):
    save_file({"weight": np.zeros(4, np.float32)}, model := tmp_path / "model.safetensors")
    service = AggregatorService(
        AggregatorSettings(
            job="fleet", state_directory=tmp_path, initial_model=model, evaluate_on_nodes=True
        )
    )
    service._start_driver()
    state = replace(make_state("car"), job="fleet")
    service._mailbox.put(mqtt.Received(topics.state("car", "fleet", "cloud"), pack(state)))
    on_nodes = service._evaluation.on_nodes
    for _ in range(100):
        if on_nodes.rounds.challenger is None:
            service._work()
    on_nodes.rollbacks.append(OwnRollback(nodes=("odd",), harmed=0, to=0))
    ROLLBACKS_NOTE.write(service._driver.store, on_nodes.rollbacks)

    assert service._work()

    driver = service._driver
    driver.close(0.0)
    assert driver.versions.history.row(1)["rolled_back_to"] == 0
    assert (list(driver.cell.downlink.nodes), driver.must_roll_back) == (["car"], False)
