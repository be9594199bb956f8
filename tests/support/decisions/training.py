"""Decisions from heartbeats and updates. Each function returns what was decided."""

import tempfile
from dataclasses import replace
from pathlib import Path

import numpy as np

from hetertrain_cloud.aggregator.merge.class_pool import ClassPool
from hetertrain_cloud.aggregator.merge.moment_pool import MomentPool
from hetertrain_cloud.aggregator.merge.rules import JobRules
from hetertrain_cloud.decisions.batch_norm_watch import BatchNormWatch
from hetertrain_core.aggregation.pacing.budget import Budget
from hetertrain_core.aggregation.pacing.period import TIMINGS
from hetertrain_core.aggregation.pacing.progress import ProgressEvidence
from hetertrain_core.aggregation.pacing.turns import Turns
from hetertrain_core.evaluation.collapse import collapse_warnings
from hetertrain_core.learning.batch_norm.layers import Layer
from hetertrain_core.learning.batch_norm.reports import LayerInputs, encode_report
from hetertrain_core.learning.classes.shares import decode_shares, encode_shares
from hetertrain_core.learning.moments import Factors, decode_summary, encode_summary
from hetertrain_core.learning.policy import SYNC_PRESETS
from hetertrain_core.learning.recipe import DAY, RECIPE
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.events import NodeGone, Tick
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import GATEWAY_ROLE, NO_UPDATE, Mode, Need, News, NodeState
from hetertrain_core.protocol.model import Checkpoint
from tests.support.builders import make_aggregator, make_state, make_update
from tests.support.cloud.jobs.job_driver import LAYOUT, start
from tests.support.decisions.liar import CARS, HONEST, NAME

USUAL = {"invitation": 0, "need": Need.LEARNING, "awaits": NO_UPDATE, "heartbeat_seconds": 3600}


class Job:
    """A secured cell, in which nobody has a gateway's certificate, and its aggregator."""

    def __init__(self, liar, steps=8):
        self.liar, self.turns, self.now = liar, Turns(steps, steps_max=120), 0.0
        self.downlink = Downlink("fleet", "cloud", turns=self.turns, check=lambda *_: False)
        self.machine, self.versions, self.told = make_aggregator(), [], {}
        self.machine.begin(JobRules(timings=TIMINGS))
        self.turns.expect(CARS, 0.0)

    def hear(self, state):
        topic = topics.state(state.node, "fleet", "cloud")
        ready = self.downlink.received(topic, pack(state), self.now)
        self.told |= {each.topic: unpack(each.frame) for each in ready.send}
        for event in ready.events:
            if isinstance(event, NodeState | NodeGone):
                self.handle(event)

    def handle(self, event):
        if version := self.machine.handle(event, self.now).new_version:
            self.versions.append(version)

    def attend(self, cars, lie=None, **said):
        """Hear honest cars between two false heartbeats; ``lie`` fixes fields of those."""
        self.hear(replace(false_heartbeat(self.liar), **lie or {}))
        for car in cars:
            self.hear(make_state(car, **USUAL | said))
        self.now += 1
        self.hear(replace(false_heartbeat(self.liar), **lie or {}))

    def train(self, losses, news=News.NONE, *, floods=True):
        """Give each car a turn with each loss; return the verdicts that the job had meanwhile."""
        verdicts, liar = set(), self.liar
        for loss in losses:
            updates = [
                ProgressEvidence(car, 8, 5000, loss * liar.gauss(1, 0.01), news) for car in HONEST
            ]
            if floods and (lie := false_update(liar)).progress:
                self.hear(false_heartbeat(liar))
                said = ProgressEvidence(NAME, lie.steps, lie.examples, *lie.progress)
                place = liar.pick(0, liar.randrange(100), None)
                for _ in liar.repeats(750):
                    updates.insert(liar.randrange(len(updates)) if place is None else place, said)
            for update in updates:
                self.turns.on_evidence([update], self.now)
                verdicts.add(self.turns.is_settled)
        return verdicts

    def merge(self, delta):
        """Let all cars train continuously, for three periods."""
        for seq in range(3):
            base = self.machine.checkpoint.version
            updates = [make_update(car, seq, delta, base_version=base) for car in HONEST]
            lie = false_update(self.liar, base)
            for each in self.liar.repeats(30) if seq else ():  # Version 0 has no limits yet.
                updates.insert(self.liar.randrange(100), replace(lie, seq=100 * seq + each))
            for update in updates:
                self.handle(update)
            self.now += self.machine.seconds_to_aggregation(self.now) or 0
            self.handle(Tick())


def false_heartbeat(liar):
    counts = "active", "deferring", "over_budget", "invitation", "rate_collapsed_after"
    return liar.distort(
        make_state(NAME, **USUAL),
        role=liar.pick("vehicle", GATEWAY_ROLE),
        need=liar.pick(None, *Need),
        mode=liar.pick(*Mode),
        votes=liar.pick(None, (liar.count(), liar.count())),
        wants_short_turns=liar.pick(False, True),
        awaits=liar.pick(None, NO_UPDATE),
        step_seconds=liar.number(),
        **{name: liar.pick(0, liar.count()) for name in counts},
    )


def false_update(liar, base=0):
    update = make_update(NAME, 0, liar.pick(0.0, 1.0, -1.0, 900.0, -900.0), base_version=base)
    progress = liar.pick(0.0, 9.0, liar.number()), liar.pick(News.MUCH, *News)
    return liar.distort(update, examples=liar.count(), steps=liar.count(), progress=progress)


def settles(liar, is_flat):
    return True in Job(liar).train((1.0 if is_flat else 0.95) ** np.arange(9))


def lowers_best_loss(liar, falls):
    (job := Job(liar)).train((0.8 if falls else 1.0) ** np.arange(6))
    return job.turns.progress.best < 0.9


def _wakes(liar, loss, news):
    (job := Job(liar)).train([1.0] * 8, floods=False)
    return False in job.train([loss] * 3, news)


def wakes_on_harder_data(liar, is_harder):
    return _wakes(liar, 2.0 if is_harder else 1.0, News.SOME)


def wakes_only_on_new_data(liar, is_new):
    return _wakes(liar, 2.0, News.SOME if is_new else News.NONE)


def wakes_on_renewed_data(liar, is_renewed):
    return _wakes(liar, 1.0, News.MUCH if is_renewed else News.NONE)


def rests_by_votes(liar, is_settled):
    job, cars = Job(liar), HONEST[: liar.pick(5, 99)]
    job.attend(cars, need=Need.SETTLED if is_settled else Need.LEARNING)
    return job.turns.plateau_seconds(job.now + 1) > 0


def rests_while_the_others_are_in_cells(liar, is_flat):
    (job := Job(liar)).train([1.0] * 8 * is_flat, floods=False)
    job.attend([])
    return job.turns.plateau_seconds(job.now + 1) > 0


def _invitation(job, **said):
    job.now += 60  # Cars that came at once have been admitted by then.
    job.downlink.tick(job.now)
    job.hear(make_state(HONEST[-1], **USUAL | said))
    return job.told[topics.inbox(HONEST[-1])]


def trains_continuously(liar, is_online):
    (job := Job(liar)).attend(HONEST[: 60 if is_online else 40])
    return _invitation(job).mode == Mode.CONTINUOUS


def admits_waiting_cars(liar, are_due):
    """The liar has never worked, and asks for a turn between its other heartbeats."""
    job, cars = Job(liar), HONEST[:5]
    job.turns.worked(HONEST, -DAY if are_due else 0.0)
    asking = make_state(NAME, **USUAL)
    leaving = liar.pick(false_heartbeat(liar), replace(asking, need=Need.NOTHING))
    for index in range(100):
        job.now += 0.5 * (index > 70)
        job.downlink.tick(job.now), job.hear(leaving), job.hear(asking)
        for car in cars * (index == 70):
            job.hear(make_state(car, **USUAL))
    return any(map(job.turns.takes_turn, cars))


def shortens_turns(liar, is_wanted):
    """A node that takes no turns makes them short on purpose."""
    (job := Job(liar)).attend(HONEST[:9], {"need": liar.pick(*Need)}, wants_short_turns=is_wanted)
    return _invitation(job).steps_max < 120


def holds_a_car_to_its_budget(liar, is_spent):
    job = Job(liar)
    job.turns.spending.budget = Budget.of(10, 1000)
    job.attend(HONEST[:9])
    return _invitation(job, month_bytes=is_spent * 10**7).mode == Mode.REST


def _merged(liar, delta=0.01, **said):
    (job := Job(liar, steps=0)).attend(HONEST, **said)
    job.merge(delta)
    return job


def lengthens_the_period(liar, is_slow):
    return _merged(liar, step_seconds=5.0 if is_slow else 0.01).machine.period.seconds > 1


def moves_the_model_up(liar, is_up):
    return _merged(liar, 0.01 if is_up else -0.01).machine.checkpoint.vector.min() > 0


def moves_the_model_up_in_turns(liar, is_up):
    """The others are parked, so each of the liar's updates would make a version."""
    with tempfile.TemporaryDirectory() as folder:
        driver, lie = start(Path(folder), policy=SYNC_PRESETS["sap"]), false_update(liar)
        driver.turns.steps = 8
        driver.turns.expect(CARS, 0.0)
        updates = [make_update(car, 0, 0.01 if is_up else -0.01) for car in HONEST]
        strongest = make_update(NAME, 0, -9.0 if is_up else 9.0, examples=1 << 30)
        for seq, update in enumerate(updates + [liar.pick(lie, strongest) for _ in range(100)]):
            base = driver.machine.checkpoint.version
            sent = replace(update, seq=seq, base_version=base, layout=LAYOUT.digest, run_id="run")
            driver._take_cell(sent, seq)
            driver.tick(seq)
        driver.close(1000.0)
    return driver.machine.checkpoint.vector.min() > 0


def raises_the_limits_of_updates(liar, are_larger):
    machine = _merged(liar, 0.02 if are_larger else 0.01).machine
    usual = machine.statistics[machine.checkpoint.version]
    return (
        usual.norm_median > 0.03 or usual.examples_cap > 100 * RECIPE.weighing.examples_cap_medians
    )


def raises_the_second_moment(liar, is_high):
    pool, rules = MomentPool({"weight": Factors(0, 2, 2)}), RECIPE.second_moment
    for version, car in enumerate(HONEST[:20], 1):
        lie = np.clip([liar.number() for _ in range(4)], 0, 1e38)
        pool.add(car, version, encode_summary(np.full(4, 16.0 if is_high else 1.0)), rules)
        for _ in liar.repeats(17):
            pool.add(NAME, version, encode_summary(lie), rules)
        pool.publish(version, (), rules)
    return decode_summary(pool.summary, 4).mean() > 4


def fixes_batch_norm(liar, are_unlike):
    layers = (Layer("norm", slice(0, 1), slice(1, 2), 0),)
    watch, model = (
        BatchNormWatch(layers, mode="auto"),
        Checkpoint(1, np.ones(2, "f4"), np.zeros(1, "i8")),
    )

    def report(mean, variance):
        values = np.clip([[mean], [variance]], -1e38, 1e38)
        return encode_report({"norm": LayerInputs(*values)}, layers)

    for index, car in enumerate(HONEST[:24]):
        watch.add(car, 1, report(3.0 * index * are_unlike, 1.0), model)
        lie = liar.pick(b"", report(liar.number(), abs(liar.number())))
        for _ in liar.repeats(17):
            watch.add(NAME, 1, lie, model)
        if watch.decide(model):
            return True
    return False


def _pooled_classes(liar, shares_of):
    """Yield the pool after each honest report. The liar reports first, and between all others."""
    pool = ClassPool()
    for index, car in enumerate(HONEST):
        content = liar.pick(b"\xff\0\0", b"\0\0\xff", liar.randbytes(liar.pick(0, 3, 1024)))
        for _ in liar.repeats(17):
            pool.add(NAME, 0, {liar.pick("head", "head", "other"): content})
        pool.add(car, 0, {"head": encode_shares(shares_of(index))})
        pool.publish(index + 1, len(CARS), ())
        yield pool


def finds_a_class_common(liar, is_common):
    shares = np.array([0.4, 0.3, 0.3] if is_common else [0.7, 0.298, 0.002])
    pools = _pooled_classes(liar, lambda _index: shares)
    return any(decode_shares(each.shares.get("head", bytes(3)))[2] > 0.01 for each in pools)


def finds_main_classes(liar, are_unlike):
    pools = _pooled_classes(liar, lambda index: np.eye(3)[index % 3 * are_unlike])
    return any(each.has_unlike_nodes for each in pools)


def warns_of_a_collapsed_rate(liar, has_collapsed):
    steps = [false_heartbeat(liar).rate_collapsed_after, *[50 * has_collapsed] * len(HONEST)]
    return bool(collapse_warnings(steps))
