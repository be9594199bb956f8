"""A real agent refuses old orders after a restart, and a real control plane is never locked out."""

from dataclasses import replace

import pytest
from sqlalchemy import update

from hetertrain_cloud.backup.resume import take_up
from hetertrain_cloud.control.access.pki.authority import Authority, write_own
from hetertrain_cloud.control.db.tables import Job, Node, ShardList, number_after
from hetertrain_cloud.store.history import RESTORED_FILE
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.identity.security import Signer, Verifier
from hetertrain_core.identity.signing import signed
from hetertrain_core.link.held_orders import Numbered
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.reports import LogLines, LogRequest
from hetertrain_core.protocol.exchanges.shards import CellList
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Assignment, JobOrder
from hetertrain_vehicle.releases.assignment import JobChoice
from hetertrain_vehicle.releases.releases import Releases
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.nodes.virtual_agent import NODE, Data, Run
from tests.support.simulation.years import Years

JOB, DAY = "fleet", 86_400_000
YEAR = 365 * DAY
TOPICS = {Assignment: topics.jobs(NODE), JobOrder: topics.order(JOB), CellList: topics.CELLS}


class Fleet(Years):
    """A cloud, and a vehicle whose owner has set the job."""

    def __init__(self, directory, patch):
        super().__init__(directory, patch)
        self.bench.enrol(self.admin, NODE)
        with self.plane.database.begin() as transaction:
            transaction.add(ShardList(id=1, number=1, cells=[], spread_seconds=1.0))
        self.trusted = self.settings.authority / "authority.crt"
        patch.setattr(
            VehicleSettings, "verifier", lambda _: Verifier(self.trusted, self.clock.now).check
        )
        patch.setattr(VehicleSettings, "follows_shard_list", True)
        self.run = Run(directory / "car", Data())
        self.owners, self.run.choice = self.run.choice.owner_settings, None
        self.run.settings = self.owners.model_copy(update={"job": JOB, "task": "task:A"})

    def restart(self, ahead=0, *, is_restored=False):
        """Start the cloud with numbers that are ahead of its clock; return its orders."""
        number = number_after(0, self.clock.at) + ahead
        with self.plane.database.begin() as transaction:
            for column in (Job.order_number, Node.message_number, ShardList.number):
                transaction.execute(update(column.class_).values({column: number}))
        if is_restored:
            (self.settings.directory / RESTORED_FILE).touch()
            take_up(self.settings, self.plane.database, self.clock.at)
        self.service._upkeep.orders.forget()
        return self.hear()

    def hear(self, *returned):
        for order in returned:
            self.service._listener._take(topics.log(NODE), pack(order))
        self.pass_days(0)
        return [self.retained[topic] for topic in TOPICS.values()]

    def drive(self, *orders):
        """Start the agent, and send it orders; return those that it sends back."""
        self.run.transcript.clear()
        for order in orders:
            self.run.send(1, order, TOPICS.get(type(order), topics.inbox(NODE)))
        return self.run.live(2).sent(Numbered)

    def follows(self, orders):
        assert not self.drive(*orders)
        agent = self.run.agent
        assert agent._parts.recording._order.number == orders[0].number
        cells = agent._connector._listed.roaming.cells
        found = self.run.part(Releases)._order, agent._driver.uplink._order, cells
        return found == (orders[0], orders[1].number, orders[2])

    def signed_by_another_fleet(self, orders):
        folder = self.directory / "other"
        write_own(Authority(folder, self.clock.at), folder, self.clock.at)
        sign = Signer(folder / "control.key", folder / "control.crt").sign
        return [signed(order, JOB, "", sign) for order in orders]


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    made = Fleet(tmp_path, monkeypatch)
    yield made
    made.plane.database.close()


def test_after_a_restart_old_orders_are_refused_and_the_newest_apply_again(fleet):
    old, new = fleet.restart(), fleet.restart(10)
    assert fleet.follows(new)

    assert fleet.drive(*old) == new
    agent = fleet.run.agent
    assert fleet.run.part(Releases)._order == new[0], "the releases follow the stored order"
    assert agent._parts.recording._order.number == 0
    assert agent._driver.uplink._order == new[1].number
    assert fleet.hear(*new) == new, "a replay makes the cloud send nothing"
    assert fleet.follows(new)

    fleet.run.choice = JobChoice(fleet.owners, silent_logger())  # Its owner no longer sets the job.
    assert fleet.drive(old[0]) == [new[0]]
    assert fleet.run.part(Releases)._order == new[0]


def test_a_log_request_is_answered_once_even_over_a_restart(fleet):
    for number, num_answers in ((5, 1), (5, 0), (4, 0), (6, 1)):
        request = LogRequest(node=NODE, number=number)
        fleet.drive(signed(request, "", "", fleet.service._signer.sign))
        assert len(fleet.run.sent(LogLines)) == num_answers


@pytest.mark.parametrize(("lost", "backup"), [(0, -1000), (YEAR + 50, YEAR)])
def test_a_restored_cloud_is_obeyed_at_once(fleet, lost, backup):
    assert fleet.follows(fleet.restart(lost))
    fleet.clock.move(days=1)
    assert fleet.follows(fleet.restart(backup - DAY, is_restored=True))


@pytest.mark.parametrize(
    ("lost", "parked_days"), [(60_000, 0), (YEAR, 100)], ids=["clock behind", "once far ahead"]
)
def test_a_restored_cloud_learns_the_numbers_that_its_clock_cannot_tell(fleet, lost, parked_days):
    held = fleet.restart(lost)
    assert fleet.follows(held)
    fleet.pass_days(parked_days)  # The certificate of those orders expires.

    assert fleet.drive(*fleet.restart(-1000, is_restored=True)) == held

    assert fleet.follows(fleet.hear(*held))


def test_only_its_own_signature_raises_a_clouds_numbers(fleet):
    orders = fleet.restart()
    forged = [replace(order, number=order.number + YEAR) for order in orders]
    last = signed(replace(orders[0], number=(1 << 62) - 1), "", "", fleet.service._signer.sign)
    assert fleet.hear(*forged, *fleet.signed_by_another_fleet(forged), last) == orders
    fleet.drive(*forged)
    assert fleet.follows(orders)


def test_a_new_cloud_is_obeyed_after_a_new_enrolment(fleet):
    low = fleet.signed_by_another_fleet(fleet.restart())
    assert fleet.follows(fleet.restart(YEAR))
    fleet.trusted = fleet.directory / "other" / "authority.crt"
    assert fleet.follows(low)
