"""The job in the state that earlier versions stored."""

from contextlib import contextmanager
from functools import cache

import pytest

from hetertrain_cloud.aggregator.initial_model import from_task
from hetertrain_cloud.aggregator.job_folder import prepare_job
from hetertrain_cloud.aggregator.journal import repeat, restored
from hetertrain_cloud.store.checkpoints import CheckpointStore
from hetertrain_cloud.store.history import LADDER
from hetertrain_core.storage.inbox import Inbox
from hetertrain_core.storage.store import Store
from tests.support.compat.old_fleet import TASK

JOB = "jobs/fleet"


@cache
def layout():
    return from_task(f"tests.compat.{TASK}", 0, print).layout


@contextmanager
def opened(folder, **options):
    store = Store(folder / "state.db", **options)
    yield store
    store.abandon()


def aggregator(root):
    prepare_job(root / JOB, layout())
    machine = restored(CheckpointStore(root / JOB / "checkpoints", layout()).load(), layout())
    with opened(root / JOB, ladder=LADDER) as store:
        list(repeat(machine, Inbox(store).since(machine.checkpoint.version), pytest.fail))
    return machine


def replayed_to(root, version):
    """Return a version as the job's journal gives it."""
    first = CheckpointStore(root / JOB / "checkpoints", layout()).load(is_oldest=True)
    machine = restored(first, layout())
    with opened(root / JOB, ladder=LADDER) as store:
        records = list(Inbox(store).since(machine.checkpoint.version))
    steps = repeat(machine, records, pytest.fail)
    return next(machine.checkpoint for _ in steps if machine.checkpoint.version == version)
