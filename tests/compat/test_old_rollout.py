"""A rollout that the cloud and the agents of 0.6.0 began finishes after their upgrade."""

import json

from hetertrain.core.frames import unpack
from hetertrain.ota.released import find_release
from hetertrain.ota.standing import ReasonCode
from hetertrain_cloud.control.ota import verdicts
from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from tests.support.cloud.control import control_plane, say
from tests.support.compat.releases import extract
from tests.support.nodes.car import Car
from tests.support.nodes.releases import whole_number

OLD_FLEET = """
import json, sys
from pathlib import Path
sys.path.insert(0, sys.argv[1])  # The helpers of 0.6.0's own tests.
from hetertrain.core.frames import pack, unpack
from hetertrain.core.messages import NodeState
from tests.support.cloud.control import control_plane
from tests.support.cloud.rollouts import Cloud
from tests.support.nodes.car import Car

def drive(index, seconds, error):
    states = tuple(cars[index].drive(seconds, error).values())
    usual = dict(job="fleet", cell="cloud", tier="t2", role="vehicle", is_online=True)
    return NodeState(node=f"car-{index}", releases=states, **usual)

def roll_out(drives):
    cloud.release("error <= 1.05 * current for 20s", vehicles=6)
    for index, car in enumerate(cars):
        car.order(*map(unpack, cloud.frames(index)))
        car.look()
        bench.plane.live.see(drive(index, *drives[index]))
    cloud.rollouts.advance()

top = Path(sys.argv[2])
with control_plane(top) as bench:
    cloud, cars = Cloud(bench, 6), []
    cloud.store.mkdir()
    for index in range(6):
        (top / f"car-{index}").mkdir()
        (top / f"car-{index}" / "store").symlink_to(cloud.store)
        cars.append(Car(top / f"car-{index}"))
    roll_out([(25, 1.0)] * 6)
    roll_out([(25, 0.6), (25, 1.15), (8, 0.6), (8, 1.15), (8, 0.6), (8, 0.6)])
for car in cars[4:]:
    car.releases.close()
later = [drive(2, 17, 0.6), drive(3, 17, 1.15)]
(top / "later.json").write_text(json.dumps([pack(each).hex() for each in later]))
"""


def upgrade_and_drive(folder, frames):
    """Return the states of a car whose new agent runs the previous model as the shadow."""
    car = Car(folder)
    car.order(*map(unpack, frames))
    car.look()
    for _ in range(15):  # That is less than the rule's time, so the old agent's time must count.
        model = find_release(car.folder)
        model.report(error=0.6)
        model.shadow().report(candidate={"error": 1.0}, active={"error": 0.6})
        states = car.look()
    assert whole_number(car.folder) == 2
    return tuple(states.values())


def test_a_rollout_of_0_6_0_finishes_with_old_and_upgraded_agents(tmp_path):
    old = extract("c47eadba")
    old.python("-c", OLD_FLEET, old.tree, tmp_path)
    with control_plane(tmp_path) as bench:
        rollouts, client = Rollouts(bench.plane), bench.client()

        def standing():
            rollouts.advance()
            shown = client.get("/api/v1/releases/slope-2").json()
            canary = shown["canary"]
            return shown["state"], shown["good"], shown["worse"], canary["num_excused"]

        with bench.plane.database.read() as transaction:
            codes = {(name, node): each.codes for name, node, each in verdicts.read(transaction)}
        assert {codes["slope-2", f"car-{index}"] for index in range(1, 6)} == {ReasonCode.CHECKED}
        assert codes["slope-1", "car-1"] == ReasonCode.UNCHECKED
        assert standing() == ("rolling_out", 1, 1, 1)

        for heartbeat in json.loads((tmp_path / "later.json").read_text()):
            bench.plane.live.see(unpack(bytes.fromhex(heartbeat)))
        assert standing() == ("rolling_out", 2, 2, 2), "two narrow misses do not end it"

        for node in ("car-4", "car-5"):
            frames = rollouts.frames(node, {"region": "north"}, ["slope"])
            say(bench, node, releases=upgrade_and_drive(tmp_path / node, frames))
        assert standing() == ("complete", 4, 2, 2)
        vehicles = client.get("/api/v1/releases/slope-2/vehicles").json()["items"]
        assert [each["comparison"]["is_unpaired"] for each in vehicles] == [True] * 4 + [False] * 2
