"""The release code of 9600e20's agent follows today's orders, and today's opens its files."""

from __future__ import annotations

from hetertrain.core.frames import pack
from hetertrain.core.messages import Assignment
from hetertrain.ota.messages import Recall
from hetertrain.ota.release_order import with_publishers
from tests.support.cloud.control import control_plane
from tests.support.cloud.rollouts import Cloud
from tests.support.compat.releases import extract
from tests.support.nodes.car import Car
from tests.support.nodes.publishers import FINGERPRINT, LIST
from tests.support.nodes.releases import make_release, whole_number

OLD_AGENT = """
import sys
from pathlib import Path
from hetertrain.core.frames import unpack
from hetertrain.downloads import Downloads
from hetertrain.logging import silent_logger
from hetertrain.released import find_release
from hetertrain_vehicle.releases import Releases
from hetertrain_vehicle.settings import VehicleSettings

top, log = Path(sys.argv[1]), silent_logger()
settings = VehicleSettings(node="car", state_directory=top, fleet_key=sys.argv[2])
for order in sys.argv[3:]:
    agent = Releases(settings, Downloads(top / "store", log), lambda do, then: (do(), then(0)), log)
    agent.take(unpack(bytes.fromhex(order)))
    for now in range(3):
        agent.look("", now)
    model = find_release(top / "car" / "releases" / "slope")
    print(model.manifest["number"] if model else 0)
"""


def test_an_old_agent_loses_a_model_only_by_a_take_back(tmp_path):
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
        cloud.take_back(1)
        story.append((cloud.frames(), 0))
        cloud.say(1, 0, state="taken_back")
        release(2)
        cloud.release()
        story.append((cloud.frames(), 3))
        cloud.take_back(3)
        story.append((cloud.frames(), 2))
        cloud.release(shadow=True)
        story.append((cloud.frames(), 2))
        cloud.promote(4)
        story.append((cloud.frames(), 4))
    story += [(with_publishers(frames, LIST), 4) for frames in (story[-1][0], restored)]
    orders = [pack(Assignment(node="car", number=1, releases=each)).hex() for each, _ in story]
    used = extract("9600e20").python("-c", OLD_AGENT, tmp_path, FINGERPRINT, *orders)
    assert used.split() == [str(number) for _, number in story]

    upgraded = Car(tmp_path)
    assert upgraded.drive(3, 9.0)[cloud.digests[4]].is_good is False
    assert whole_number(upgraded.folder) == 2


def test_an_agent_that_is_downgraded_to_0_6_0_can_still_roll_back(tmp_path):
    car = Car(tmp_path)
    for number in (1, 2):
        name, release, _ = make_release(car.store, number)
        car.order(release)
        car.look()
    car.releases.close()
    recall = pack(Recall(releases=(("slope", name),)))
    orders = [Assignment(node="car", number=3, releases=(f,)) for f in (pack(release), recall)]
    program = OLD_AGENT.replace("vehicle.releases", "vehicle.ota.releases")
    frames = (pack(each).hex() for each in orders)
    used = extract("c47eadba").python("-c", program, tmp_path, FINGERPRINT, *frames)
    assert used.split() == ["2", "1"]
