"""Recovers the newest version and the batches of a private job from its folder."""

from collections import Counter
from dataclasses import replace
from typing import Any

from hetertrain_cloud.aggregator.private.batches import Held, ReportBatches
from hetertrain_cloud.aggregator.private.journal import Journal, repeat
from hetertrain_cloud.aggregator.private.spoilers import Spoilers
from hetertrain_cloud.aggregator.versions import JobVersions
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.schemas.options.privacy_options import FIRST_REPORTS, PrivacyOptions
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.policy import JobConfig, SyncPolicy, WeightPolicy
from hetertrain_core.privacy.plan import PrivacyPlan
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.protocol.private import PRIVATE
from hetertrain_core.storage.inbox import Inbox
from hetertrain_core.storage.records import Note
from hetertrain_core.storage.store import Store

SPENT_NOTE = Note[tuple[int, int]]("privacy spent", (0, 0))
"""How many batches were opened, and the most reports that one vehicle has sent."""
LEAD_NOTE, RUN_NOTE = Note[int]("privacy lead", 0), "run"


def snapshot(privacy: PrivacyOptions, run_id: str) -> dict[str, Any]:
    """Return what a checkpoint has beside its model."""
    given = privacy.model_dump(mode="json", exclude_defaults=True).items()
    implied = (("reports", FIRST_REPORTS), ("noise", "independent"), ("defaults", 1))
    return {"privacy": dict(each for each in given if each not in implied), "run_id": run_id}


def recover_model(
    versions: JobVersions,
    journal: Journal,
    plan: PrivacyPlan | None,
    options: JobOptions,
    initial: Checkpoint,
) -> Model:
    """Return the newest version: of the newest checkpoint and the sums after it, of an ordered
    rollback, or ``initial``. Its checkpoint is written, and its run is noted.

    Raises:
        SettingsError: the job in the folder has other privacy options, or none.
        StoreError: the disk is full or broken.
    """
    privacy, layout = options.privacy, versions.checkpoints.layout
    assert privacy is not None, "the job is private"
    stored, run_id = versions.load(), versions.store.noted(RUN_NOTE) or ""
    if stored is None:
        found, run_id = initial, versions.new_run_id(run_id)
    elif stored.snapshot.get("privacy") == snapshot(privacy, "")["privacy"]:
        run_id = max(run_id, stored.snapshot["run_id"], versions.noted_run_id)
        made = repeat(stored.checkpoint, journal.sums.values(), plan.terms, layout) if plan else ()
        found = versions.verify(stored.checkpoint, made)
    else:
        raise SettingsError(
            f"the job in {versions.directory} has other privacy options, which cannot change: "
            "create another job"
        )
    checkpoint, run_id = versions.recover(found, run_id, journal.damaged, keeps_best=False)
    model = Model(checkpoint, _config(run_id, layout, options))
    versions.store.note(RUN_NOTE, run_id)
    if stored is None or stored.checkpoint is not checkpoint:
        versions.save(model, snapshot(privacy, run_id), options.parameters_json())
    return model


def recover_batches(
    store: Store, inbox: Inbox, journal: Journal, plan: PrivacyPlan, privacy: PrivacyOptions
) -> tuple[ReportBatches, Spoilers, int]:
    """Return a plan's batches, the results of their checks, and the id of the chosen batch's record
    or 0. Records that are of no more use are deleted.
    """
    opened, most_reports = SPENT_NOTE.read(store)
    counts = Counter(node for each in journal.closed for node, _, _ in each.members)
    batches = ReportBatches(  # The note or the journal may have been damaged.
        plan,
        privacy.schedule().batch,
        opened=max([opened, *(each.number for each in journal.closed)]),
        most_reports=max([most_reports, *counts.values()]),
        planned=privacy.vehicles or 0,
        num_blank=sum(each.number > 0 and not each.members for each in journal.closed),
        lead=LEAD_NOTE.read(store),
    )
    for closed in journal.closed:
        batches.joined((node for node, _, _ in closed.members), closed.number)
        for node, number, tag in (*closed.members, *closed.refused):
            batches.note(node, number, tag)
    spoilers = Spoilers(store, batches, journal.closed)
    useless, chosen_record = list(journal.chosen), 0
    for record, content in journal.reports.items():
        if (report := batches.examine(content)[1]) is None:
            useless.append(record)
        else:
            batches.add(Held(report, content.base_version, record))
    for record, chosen in list(journal.chosen.items())[-1:]:
        if all(key in batches.waiting for key in chosen.keys):
            batches.chosen, chosen_record = chosen.keys, record
            useless.remove(record)
    inbox.delete(useless)
    return batches, spoilers, chosen_record


def _config(run_id: str, layout: ParameterLayout, options: JobOptions) -> JobConfig:
    """Return the rules by which nodes get a version: whole and exact."""
    parameters = options.parameters_json()
    policy = SyncPolicy(
        name=PRIVATE, sync_seconds=None, pull_lag=None, is_dense=True, parameters=parameters
    )
    if options.pace_seconds is not None:  # See ``turn_seconds``.
        policy = replace(policy, budget_seconds=options.pace_seconds)
    if options.privacy is not None and not options.privacy.has_first_defaults:
        policy = replace(policy, pace_steps=options.pace_steps or options.privacy.steps)
    return JobConfig(
        layout=layout.digest, run_id=run_id, policy=policy, weights=WeightPolicy(), statistics={}
    )
