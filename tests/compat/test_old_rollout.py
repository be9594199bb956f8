"""The last release's agents follow today's orders, and a stored rollout finishes."""

import pytest

from hetertrain._inference.released import find_release
from hetertrain_cloud.control.releases import verdicts
from hetertrain_cloud.control.releases.rollout.assigned_releases import with_publishers
from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import Assignment
from hetertrain_core.releases.messages import Alternatives
from hetertrain_core.releases.standing import ReasonCode
from tests.support.cloud.control import control_plane, say
from tests.support.cloud.rollouts import Cloud
from tests.support.compat.releases import extract
from tests.support.nodes.car import Car
from tests.support.nodes.publishers import FINGERPRINT, LIST
from tests.support.nodes.releases import whole_number

OLD_FLEET = """
import sys
from pathlib import Path
sys.path.insert(0, sys.argv[1])  # The helpers of that release's own tests.
try:
    from hetertrain.core.frames import pack, unpack
    from hetertrain.core.messages import NodeState
except ImportError:
    from hetertrain_core.protocol.frames import pack, unpack
    from hetertrain_core.protocol.messages import NodeState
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
for index in map(int, sys.argv[3:]):
    (top / f"later-{index}").write_bytes(pack(drive(index, 17, (0.6, 1.15)[index % 2])))
for car in cars:
    car.releases.close()
"""
OLD_CLOUD = """
import sys
from pathlib import Path
sys.path.insert(0, sys.argv[1])
from hetertrain.core.frames import unpack
from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from tests.support.cloud.control import control_plane

top = Path(sys.argv[2])
with control_plane(top) as bench:
    for file in sorted(top.glob("later-*")):
        bench.plane.live.see(unpack(file.read_bytes()))
    Rollouts(bench.plane).advance()
"""
OLD_AGENT = """
import sys
from pathlib import Path
sys.path.insert(0, sys.argv[1])
from hetertrain._inference.released import find_release
from hetertrain_core.protocol.frames import unpack
from tests.support.nodes.car import Car

for order in sys.argv[4:]:
    car = Car(Path(sys.argv[2]), sys.argv[3])
    car.releases.take(unpack(bytes.fromhex(order)))
    car.look()
    model = find_release(car.folder)
    print(model.manifest["number"] if model else 0)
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


def standing(bench):
    Rollouts(bench.plane).advance()
    shown = bench.client().get("/api/v1/releases/slope-2").json()
    excused = shown["canary"] and shown["canary"]["num_excused"]
    return shown["state"], shown["good"], shown["worse"], excused


def upgrade(bench, folder, nodes=("car-4", "car-5")):
    rollouts = Rollouts(bench.plane)
    rollouts.advance()
    for node in nodes:
        frames = rollouts.frames(node, {"region": "north"})
        say(bench, node, releases=upgrade_and_drive(folder / node, frames))


def unpaired(bench):
    vehicles = bench.client().get("/api/v1/releases/slope-2/vehicles").json()["items"]
    return [each["comparison"] and each["comparison"]["is_unpaired"] for each in vehicles]


@pytest.mark.slow
def test_an_old_rollout_finishes_with_its_agents_and_upgraded_ones(tmp_path, old):
    old.python("-c", OLD_FLEET, old.tree, tmp_path, "2", "3")
    with control_plane(tmp_path) as bench:
        assert standing(bench) == ("rolling_out", 2, 0, 0)
        for file in tmp_path.glob("later-*"):
            bench.plane.live.see(unpack(file.read_bytes()))
        upgrade(bench, tmp_path)
        assert standing(bench) == ("complete", 6, 0, 0)
        assert unpaired(bench) == [True] * 4 + [False] * 2


@pytest.mark.slow
def test_the_sentences_that_0_6_0_stored_get_their_codes(tmp_path):
    old = extract("c47eadba")
    old.python("-c", OLD_FLEET, old.tree, tmp_path)
    with control_plane(tmp_path) as bench:
        with bench.plane.database.read() as transaction:
            codes = {(name, node): each.codes for name, node, each in verdicts.read(transaction)}
        assert {codes["slope-2", f"car-{index}"] for index in range(1, 6)} == {ReasonCode.CHECKED}
        assert codes["slope-1", "car-1"] == ReasonCode.UNCHECKED
        assert standing(bench) == ("rolling_out", 1, 1, None)
        upgrade(bench, tmp_path, [f"car-{index}" for index in range(2, 6)])
        assert standing(bench) == ("complete", 5, 1, 0)


@pytest.mark.slow
def test_a_narrow_miss_of_0_6_0_that_0_9_0_stored_stays_excused(tmp_path):
    old, last = extract("c47eadba"), extract("d8b51e9a")
    old.python("-c", OLD_FLEET, old.tree, tmp_path, "2", "3")
    last.python("-c", OLD_CLOUD, last.tree, tmp_path)
    with control_plane(tmp_path) as bench:
        assert standing(bench) == ("rolling_out", 2, 2, 1), "two narrow misses do not end it"
        upgrade(bench, tmp_path)
        assert standing(bench) == ("complete", 4, 2, 1)


@pytest.mark.slow
def test_an_old_agent_loses_a_model_only_by_a_rollback(tmp_path, old):
    with control_plane(tmp_path) as bench:
        cloud = Cloud(bench, 1)
        restored, story = cloud.frames(), []

        def release(number):
            cloud.release(labels={"region": "north"})
            story.append((cloud.frames(), number))
            story.append((cloud.frames(region="south"), number))
            cloud.say(number, 0, is_good=True)
            story.extend([(cloud.frames(region="south"), number), (restored, number)])

        release(1)
        cloud.roll_back(1)
        story.append((cloud.frames(), 0))
        cloud.say(1, 0, state="taken_back")
        release(2)
        cloud.release()
        story.append((cloud.frames(), 3))
        cloud.roll_back(3)
        story.append((cloud.frames(), 2))
        cloud.release(shadow=True)
        story.append((cloud.frames(), 2))
        cloud.promote(4)
        story.append((cloud.frames(), 4))
    story += [(with_publishers(frames, LIST), 4) for frames in (story[-1][0], restored)]
    story.append(((*story[-3][0], pack(Alternatives(earlier=story[0][0][:1]))), 4))
    orders = [pack(Assignment(node="car", number=1, releases=each)).hex() for each, _ in story]
    used = old.python("-c", OLD_AGENT, old.tree, tmp_path, FINGERPRINT, *orders)
    assert used.split() == [str(number) for _, number in story]

    upgraded = Car(tmp_path)
    assert upgraded.drive(3, 9.0)[cloud.digests[4]].is_good is False
    assert whole_number(upgraded.folder) == 2
