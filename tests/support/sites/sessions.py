"""Checks that three ranks run in real jobs. Rank 0 starts each job's broker and aggregator."""

from __future__ import annotations

import json
import os
import signal
import tempfile
import threading
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

import hetertrain
from hetertrain import site
from hetertrain._arrays import layout_of_arrays, write_initial
from hetertrain._task import FROZEN_KEY
from hetertrain.site.ranks import all_gather, broadcast
from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.base.errors import LayoutError, SiteError, TrainError
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.description import fingerprint
from tests.support.processes.client_job import job_of
from tests.support.servers.ports import reserve_port
from tests.support.sites.engines import backward, batch, cut, network, plan_of, sharded, whole
from tests.support.waiting import WAIT_SECONDS, poll

STEP_TIMEOUT_SECONDS = 10.0
RATE, MU, EXAMPLES = 0.1, 0.5, 48
ROUND_STEPS = 10
"""With the policy fedavg and one node, a version is that node's model after so many steps."""
CODEC_ERROR = {"rtol": 0, "atol": 5e-3}


def initial_arrays():
    return {name: each.numpy() for name, each in network().state_dict().items()}


@contextmanager
def job_with(*flags, save=lambda path: hetertrain.save_initial(initial_arrays(), path)):
    """Yield the settings with which a node joins the job."""
    with ExitStack() as stack:
        settings = None
        if dist.get_rank() == 0:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            port = stack.enter_context(job_of(folder, save, *flags)).broker.port
            settings = {"broker_port": port, "state_directory": folder / "state"}
        yield broadcast(settings) | {"node": "depot", "timeout_seconds": WAIT_SECONDS}


def with_slow_exchanges():
    return patch.object(site.session, "TRAINING_PER_EXCHANGE", 1e9)


def regroup(step_timeout_seconds):
    """Start over as restarted ranks do, on the store that has the old group's addresses."""
    dist.destroy_process_group()
    site.init(step_timeout_seconds, device="cpu")


def collected(model):
    """Return a plain network with the weights that the ranks hold; their copies must agree."""
    own = {name: whole(each) for name, each in model.state_dict().items() if not each.is_meta}
    weights = {}
    for held in all_gather(own):
        for name, each in held.items():
            assert torch.equal(weights.setdefault(name, each), each)
    single = network()
    single.load_state_dict(weights)
    return single


def after_steps(single, steps, mu=0.0):
    """Return the weights that one process has after so many steps."""
    anchors = [each.detach().clone() for each in single.parameters()]
    for _ in range(steps):
        single.zero_grad()
        backward(single, *batch(EXAMPLES))
        with torch.no_grad():
            for each, anchor in zip(single.parameters(), anchors, strict=True):
                each.sub_(RATE * (each.grad + mu * (each - anchor)))
    return single.state_dict()


def train(part, steps):
    optimizer = torch.optim.SGD(part.parameters(), RATE)
    own = batch(EXAMPLES)
    if not isinstance(part, site.Stage):
        own = [each.chunk(3)[dist.get_rank()] for each in own]
    for _ in range(steps):
        optimizer.zero_grad()
        if isinstance(part, DistributedDataParallel):
            cross_entropy(part(own[0]), own[1]).backward()
        else:
            part.step(*own)
        optimizer.step()


def each_engine_makes_the_version_that_one_process_would_with_fedprox():
    with torch.device("meta"):
        blank = network()
    plain, shards = network(), sharded(network())
    engines = (
        (blank, cut(blank, plan_of((2, 0, 3), (1, 3, 6)))),
        (plain, DistributedDataParallel(plain)),
        (shards, site.data_parallel(shards, cross_entropy)),
    )
    flags = "--policy=fedavg", "--strategy=fedprox", f"--strategy-options=proximal_mu={MU}"
    with job_with(*flags) as settings:
        expected = network().state_dict()
        for version, (model, part) in enumerate(engines):
            with site.join("fleet", part, **settings) as session:
                checkpoint, single = next(session), collected(model)
                assert (checkpoint.version, checkpoint.arrays) == (version, {})
                torch.testing.assert_close(single.state_dict(), expected, **CODEC_ERROR)
                train(part, 3)  # Steps that are not published are dropped.
                while (checkpoint := next(session)).version == version:
                    train(part, checkpoint.steps)
                    session.publish(examples=EXAMPLES, steps=checkpoint.steps)
                expected = after_steps(single, ROUND_STEPS, MU)
                torch.testing.assert_close(collected(model).state_dict(), expected, **CODEC_ERROR)


def the_job_gets_the_metrics_of_its_model_and_a_refused_publish_can_be_repeated():
    model = sharded(network())
    replica = site.data_parallel(model, cross_entropy)
    own = [batch(7 * dist.get_rank(), seed=1)]
    measured, reported = set(), None
    with (
        job_with("--evaluate-on-nodes") as settings,
        site.join("fleet", replica, **settings) as session,
    ):
        for checkpoint in session:
            if checkpoint.wants_metrics:
                errors = replica.evaluate(own, lambda outputs, _: outputs[:, 0].abs())
                measured.add(round(errors.mean().item(), 4))
                session.publish(
                    examples=EXAMPLES,
                    steps=0,
                    metrics={"error": errors.mean()},
                    evaluated_examples=len(errors),
                )
                continue
            if dist.get_rank() == 0 and measured:
                reported = JobHistory(settings["state_directory"] / "fleet").metrics()
            if reported := broadcast(reported):
                break
            poll()
            train(replica, 1)
            session.publish(examples=EXAMPLES, steps=1)
        assert round(reported[0]["metrics"]["error"], 4) in measured

        while not session.is_due:
            train(replica, 1)
        with with_slow_exchanges():
            assert not session.is_due

        with pytest.raises(TrainError, match="whole node's count"):
            session.publish(examples=1 + dist.get_rank(), steps=1)
        bias = model[5].bias.detach()
        bias.fill_(torch.nan if dist.get_rank() == 2 else 0)
        with pytest.raises(TrainError, match=r"'5\.bias' has a number that is not finite"):
            session.publish(examples=EXAMPLES, steps=1)
        bias.zero_()
        session.publish(examples=EXAMPLES, steps=1)


def a_site_takes_one_turn_and_rests_longer_than_a_step_may_take():
    def second_node_arrives():
        with hetertrain.join("fleet", initial_arrays(), **settings | {"node": "car-1"}) as car:
            next(car)
            has_ended.wait(WAIT_SECONDS)

    has_ended, steps = threading.Event(), []
    arrival = threading.Timer(1.2 * STEP_TIMEOUT_SECONDS, second_node_arrives)
    with job_with("--parked-nodes=car-1", "--parked-nodes=car-2") as settings:
        regroup(STEP_TIMEOUT_SECONDS)
        stage = cut(network())
        session = site.join("fleet", stage, takes_turns=True, **settings)
        with session, with_slow_exchanges():
            while sum(steps) < RECIPE.schedule.turn_steps:
                steps.append((checkpoint := next(session)).steps)
                train(stage, checkpoint.steps)
                # Only the first stage's rank needs to know the data.
                session.publish(examples=EXAMPLES * stage.is_first, steps=checkpoint.steps)
            began = time.monotonic()
            if dist.get_rank() == 0:
                arrival.start()
            next(session)
            rested_seconds = broadcast(time.monotonic() - began)
            train(stage, 1)
        regroup(WAIT_SECONDS)
        has_ended.set()
        if dist.get_rank() == 0:
            arrival.join()
    assert sum(steps) == RECIPE.schedule.turn_steps
    assert len(steps) <= 2  # After the first, the site knows what an exchange costs.
    assert rested_seconds > STEP_TIMEOUT_SECONDS


def a_frozen_rank_ends_the_step_and_only_published_steps_count_once():
    frozen = broadcast(os.getpid(), 1)
    with job_with("--policy=fedavg") as settings:
        regroup(STEP_TIMEOUT_SECONDS)
        stage = cut(network())

        def train_until_frozen():
            with site.join("fleet", stage, **settings) as session:
                next(session)
                train(stage, 4)
                session.publish(examples=EXAMPLES, steps=4)
                next(session)
                train(stage, 3)
                if os.getpid() == frozen:
                    os.kill(frozen, signal.SIGSTOP)
                train(stage, 1)

        with pytest.raises(SiteError, match="lost contact with another rank"):
            train_until_frozen()
        if dist.get_rank() == 0:
            os.kill(frozen, signal.SIGCONT)

        regroup(WAIT_SECONDS)
        model = network()
        stage, steps = cut(model), 4
        with site.join("fleet", stage, **settings) as session:
            while (checkpoint := next(session)).version == 0:
                train(stage, checkpoint.steps)
                session.publish(examples=EXAMPLES, steps=checkpoint.steps)
                steps += checkpoint.steps
    expected = after_steps(network(), steps)
    torch.testing.assert_close(collected(model).state_dict(), expected, **CODEC_ERROR)


def a_frozen_rank_is_noticed_while_the_site_waits_for_work():
    frozen = broadcast(os.getpid(), 2)
    regroup(STEP_TIMEOUT_SECONDS)
    with tempfile.TemporaryDirectory() as folder:
        absent = {"broker_port": reserve_port(), "state_directory": folder, "node": "depot"}
        with site.join("fleet", cut(network()), **absent) as session:
            if os.getpid() == frozen:
                os.kill(frozen, signal.SIGSTOP)
            with pytest.raises(SiteError, match="lost contact with another rank"):
                next(session)
    if dist.get_rank() == 0:
        os.kill(frozen, signal.SIGCONT)
    regroup(WAIT_SECONDS)


def a_model_that_the_job_cannot_fill_or_merge_is_refused():
    other = network()
    other[0].bias.data = other[0].bias.data[: 5 + dist.get_rank()]
    with pytest.raises(LayoutError, match=r"'0\.bias' differs between rank 0 and rank 1"):
        site.join("fleet", cut(other))
    with torch.device("meta"):
        blank = network()
        blank.register_buffer("scale", torch.ones(1))
    with job_with() as settings:
        for stage, local, cause in (
            (cut(network().bfloat16()), (), "keeps shared tensors in float32"),
            (cut(blank), ["scale"], "'scale' was built on the meta device"),
        ):
            session = site.join("fleet", stage, local=local, **settings)
            with pytest.raises(LayoutError, match=cause), session:
                next(session)


def frozen_tensors_stay_on_their_ranks_and_the_job_learns_which_differ():
    def save(path):
        arrays = initial_arrays()
        frozen = {name: fingerprint(arrays[name]) for name in ("3.weight", "3.bias")}
        layout = layout_of_arrays(arrays, local=["3.*"])
        write_initial(path, layout, arrays, {FROZEN_KEY: json.dumps(frozen)})

    model, results = network(), []
    model[3].requires_grad_(False).bias.fill_(7)
    stage = cut(model)
    with (
        job_with("--evaluate-on-nodes", save=save) as settings,
        site.join("fleet", stage, **settings) as session,
    ):
        history, versions = JobHistory(settings["state_directory"] / "fleet"), set()
        while not broadcast(results):
            checkpoint = next(session)
            poll()
            train(stage, 1)
            session.publish(examples=EXAMPLES, steps=1, metrics={"error": 1.0})
            if checkpoint.wants_metrics:
                versions.add(checkpoint.version)
            results = [each for version in versions for each in history.results(version)]
    assert broadcast(results)[0].differing == ("3.bias",)
    assert collected(model)[3].bias.tolist() == [7] * 7


CHECKS = [
    each_engine_makes_the_version_that_one_process_would_with_fedprox,
    the_job_gets_the_metrics_of_its_model_and_a_refused_publish_can_be_repeated,
    a_model_that_the_job_cannot_fill_or_merge_is_refused,
    frozen_tensors_stay_on_their_ranks_and_the_job_learns_which_differ,
    a_site_takes_one_turn_and_rests_longer_than_a_step_may_take,
    a_frozen_rank_ends_the_step_and_only_published_steps_count_once,
    a_frozen_rank_is_noticed_while_the_site_waits_for_work,
]
