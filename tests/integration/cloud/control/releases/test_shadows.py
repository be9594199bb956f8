"""A shadow up to its promotion, a canary's comparison, and unchecked vehicles."""

import json

import pytest

from hetertrain_cloud.control.db.tables import Release
from hetertrain_cloud.control.upkeep.release_files import export_next
from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.messages import ReleaseState
from hetertrain_core.releases.canary.production_error import NO_WINDOW
from hetertrain_core.releases.canary.shadow import Paired
from hetertrain_core.releases.messages import Shadows
from hetertrain_core.releases.packages.packages import digest_of
from hetertrain_core.releases.release import UNCHECKED
from tests.support.cloud.control import code, enrol, say
from tests.support.cloud.jobs.comparisons import Rounds
from tests.support.cloud.releases import PATH, client, create, run, sign, signature, weights_only

__all__ = ["client", "run", "weights_only"]
pytestmark = pytest.mark.usefixtures("weights_only", "route")
RULE = "--watch 'mae <= 1.05 * current for 2h'"
CARS = [f"car-{index}" for index in range(10)]


class Fleet:
    def __init__(self, bench, client):
        self.bench, self.client, self.rollouts = bench, client, Rollouts(bench.plane)

    def show(self, number, more=""):
        self.rollouts.advance()
        return self.client.get(f"{PATH}/fleet-{number}{more}").json()

    def say(self, number, cars, state="in_use", **said):
        digest = digest_of(self.show(number)["manifest"].encode())
        for car in cars:
            say(self.bench, car, releases=(ReleaseState(release=digest, state=state, **said),))
        self.rollouts.advance()

    def compare(self, cars, value):
        self.say(2, cars, "shadow", recent=Paired(value, 1.0, 0.01, 600.0, 600).to_bytes())

    def told(self, car):
        """Return the numbers of a car's offer, and of its shadows."""
        self.rollouts.advance()
        offer, *rest = map(unpack, self.rollouts.frames(car, {"region": "north"}))
        shadows = [unpack(each) for m in rest if isinstance(m, Shadows) for each in m.releases]
        return [json.loads(each.manifest)["number"] for each in (offer, *shadows)]


@pytest.fixture
def fleet(bench, client, run):
    """All cars keep fleet-1, and have reported its error."""
    made = Fleet(bench, client)
    made.said = run(f"release create fleet --version 3 {RULE}").err
    made.say(1, CARS, is_good=True, reports=50, metrics={"mae": 1.0})
    return made


@pytest.mark.variations
@pytest.mark.slow
def test_a_first_release_completes_but_is_shown_as_unchecked(fleet, run):
    assert "10 of its 10 vehicles reported no mae under an earlier release" in fleet.said
    shown = fleet.show(1)
    assert [shown[key] for key in ("state", "good", "unchecked")] == ["complete", 10, 10]
    assert "0 passed, 0 failed, 10 unchecked" in run("release show fleet-1").out
    assert run("release vehicles fleet-1").out.count("unchecked") == 10
    assert "unchecked" not in run(f"release create fleet {RULE}").err


@pytest.mark.variations
@pytest.mark.slow
def test_unchecked_vehicles_neither_end_a_stage_nor_outvote_failures(fleet, run):
    run(f"release create fleet {RULE}")
    fleet.say(2, CARS[:8], why=f"mae is 9; {UNCHECKED}")
    fleet.say(2, CARS[:8], is_good=True)
    assert fleet.show(2)["waiting_for"] == "0/1 required passes; 2 not reporting yet"
    fleet.say(2, CARS[8:9], "taken_back", is_good=False, why="mae is 9, asked for is <= 1.05")
    assert (fleet.show(2)["state"], fleet.show(2)["unchecked"]) == ("taken_back", 8)


@pytest.mark.slow
def test_a_shadow_is_compared_by_label_and_kept_until_each_cars_stage(fleet, run):
    enrol(fleet.bench, fleet.client, ["van-0", "van-1"], labels={"region": "south"})
    assert "no vehicle has compared it yet" in run(f"release create fleet --shadow {RULE}").out
    assert fleet.told("car-0") == [1, 2]
    fleet.compare(CARS[:9], 0.9)
    fleet.compare(["van-0", "van-1"], 1.1)
    fleet.say(2, CARS[9:], "no_shadow", why="its owner accepts no shadows")
    shown = run("release show fleet-2").out
    assert "region=north: mae ratio 0.900 (95 % interval 0.8" in shown
    assert "clearly better on 9 of 9 vehicles and worse on 0, 90 min in all" in shown
    assert "Next: hetertrain release vehicles" in shown
    assert "1.100, worse" in run("release vehicles fleet-2").out

    warnings = run("release promote fleet-2 --share 10%").err
    assert "it is better overall, but worse on 2 vehicles" in warnings
    assert "worse on van-0 (1.100), van-1 (1.100)" in warnings
    assert fleet.show(2)["shadow"]["harmed"] == [], "no name is stored"
    told = [fleet.told(car) for car in (*CARS[:9], "van-0", "van-1")]
    assert told.count([2]) in (1, 2)
    assert told.count([1, 2]) == 11 - told.count([2]), "the others keep its files"
    fleet.compare(CARS, 5.0)
    assert fleet.show(2)["shadow"]["value"] == 0.9, "it shows the grounds of the promotion"
    assert run("release promote fleet-2").code == 11


@pytest.mark.slow
def test_the_commands_and_the_card_show_a_canarys_comparison(fleet, run, tmp_path, monkeypatch):
    run(f"release create fleet {RULE}")
    for cars, value in ((CARS[:1], 1.2), (CARS[1:], 0.9)):
        own = Paired(value, 1.0, 0.01, 7200.0, 7200, is_open=True)
        fleet.say(2, cars, is_good=True, recent=NO_WINDOW + own.to_bytes())
    shown = run("release show fleet-2").out
    assert "As a canary  mae ratio 0.900" in shown
    assert "the ratio leaves out 1 outlier, and is 0.926 with all vehicles" in shown
    assert "1.200, worse" in run("release vehicles fleet-2").out
    assert fleet.show(2, "/vehicles")["items"][0]["change"] is None, "it was no shadow"
    monkeypatch.chdir(tmp_path)
    run("release card fleet-2")
    assert "| As a canary | mae ratio 0.900" in (tmp_path / "fleet-2.md").read_text()


@pytest.mark.combinations
@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "refusal", "finding"),
    [
        (2.0, "shadow_worse", "worse: its mae ratio is 2.000 (95 % interval 1.9"),
        (float("nan"), "shadow_failing", "failing: it crashes or gives no finite result in 10 of"),
    ],
)
def test_a_bad_shadow_is_promoted_only_if_that_is_accepted(
    fleet, run, tmp_path, value, refusal, finding
):
    run(f"release create fleet --shadow {RULE}")
    fleet.compare(CARS, value)
    ran = run("release promote fleet-2")
    assert (ran.code, fleet.show(2)["state"]) == (11, "shadow")
    assert f"{refusal}: the shadow fleet-2 is {finding}" in ran.err
    assert f"Accepted     {refusal}, by" in run(f"release promote fleet-2 --accept {refusal}").out
    card = json.loads(run(f"release card fleet-2 --json --directory {tmp_path / 'out'}").out)
    assert [each["code"] for each in card["records"]["accepted"]] == [refusal]
    assert "car-" not in json.dumps(card["records"]["accepted"])


@pytest.mark.combinations
@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "active", "is_refused"),
    [(2.0, 1.0, True), (1.1, 1.0, False), (2000.0, 1000.0, False)],
    ids=["twice the error", "a little worse", "broken sensors"],
)
def test_a_shadow_is_refused_for_a_group_only_if_that_is_clear(
    fleet, run, value, active, is_refused
):
    enrol(fleet.bench, fleet.client, ["van-0", "van-1"], labels={"region": "south"})
    run(f"release create fleet --shadow {RULE}")
    fleet.compare(CARS, 0.9)
    own = Paired(value, active, 0.01 * active, 600.0, 600)
    fleet.say(2, ["van-0", "van-1"], "shadow", recent=own.to_bytes())
    ran = run("release promote fleet-2")
    assert ran.code == 11 * is_refused
    assert ("shadow_worse: the shadow fleet-2 is worse where region=south" in ran.err) == is_refused


@pytest.mark.combinations
@pytest.mark.slow
@pytest.mark.parametrize(("value", "is_refused"), [(None, True), (1.0, False)])
def test_a_worse_version_may_be_a_shadow_and_is_promoted_once_vehicles_find_it_good(
    fleet, run, value, is_refused
):
    Rounds(fleet.bench).play(3, {9: [2.0] * 10, 3: [1.0] * 10})
    with fleet.bench.plane.database.begin() as transaction:
        first = transaction.get_one(Release, "fleet-1")
        digest = fleet.bench.plane.stores.history("fleet").evaluations([3])[3].digest
        first.origin = first.origin.changed(digest=digest)
    assert run(f"release create fleet --version 9 --shadow {RULE}").code == 0
    if value:
        fleet.compare(CARS, value)
    ran = run("release promote fleet-2")
    assert (ran.code, "--accept version_worse" in ran.err) == (11 * is_refused, is_refused)


@pytest.mark.variations
@pytest.mark.slow
def test_a_shadow_that_is_taken_back_leaves_the_active_release_alone(fleet, run):
    run(f"release create fleet --shadow {RULE}")
    fleet.compare(CARS[:3], float("nan"))
    fleet.compare(CARS[3:], 0.5)
    assert fleet.show(2)["shadow"]["verdict"] == "failing"
    assert fleet.client.get("/api/v1/jobs/fleet").json()["releases_in_use"] == [
        "fleet-2",
        "fleet-1",
    ]
    run("release rollback fleet-2 crashes")
    assert fleet.told("car-0") == [1]


def test_a_shadow_needs_a_release_to_run_beside(client):
    assert code(client.post(PATH, json={"job": "fleet", "shadow": True})) == "nothing_to_shadow"


@pytest.mark.variations
@pytest.mark.slow
def test_a_promotion_needs_its_own_signature_and_its_own_approval(fleet):
    client, other, path = fleet.client, fleet.bench.client("releaser"), f"{PATH}/fleet-2"
    fleet.bench.plane.needs_second_approval = True
    create(client, shadow=True, share=0.1)
    export_next(fleet.bench.plane)
    sign(client, "fleet-2", is_shadow=True)
    assert not any(2 in fleet.told(car) for car in CARS)
    assert other.post(f"{path}/approve").json()["state"] == "shadow"

    replayed = signature(client, "fleet-2", is_shadow=True)
    assert code(other.post(f"{path}/promote", json=replayed)) == "signature_invalid"
    assert other.post(
        f"{path}/promote", json=signature(client, "fleet-2") | {"share": 1.0}
    ).is_success
    assert sorted(map(fleet.told, CARS)) == [[1]] * 9 + [[1, 2]]
    assert code(other.post(f"{path}/approve")) == "same_person"
    assert client.post(f"{path}/approve").json()["state"] == "rolling_out"
    assert list(map(fleet.told, CARS)) == [[2]] * 10
