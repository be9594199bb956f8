"""What a new release replaces, and where it comes from."""

from __future__ import annotations

from sqlalchemy import select

from hetertrain_cloud.control.db.origin import Current
from hetertrain_cloud.control.db.problems import conflict
from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_cloud.control.jobs.groups import read_groups
from hetertrain_cloud.control.releases.create.lineage import line_of, parent_of, successor_advice
from hetertrain_cloud.control.releases.released_versions import in_use, releases_of, stands_for
from hetertrain_cloud.control.releases.releases import NewRelease, labels_for
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.store.records.code_record import code_at
from hetertrain_core.base.text import suggestion


def succession_of(
    stores: Stores, job: Job, wanted: NewRelease, version: int
) -> tuple[Current | None, str | None, list[str]]:
    """Return ``current`` and ``parent`` for a new release's origin, and warnings about its name.

    ``current`` has the replaced model's newest results by label, if the job evaluates that model.
    Otherwise it has those with which the model was released.

    Raises:
        ProblemError: 409, a shadow would have no release to run beside.
    """
    model, history = wanted.model or job.name, stores.history(job.name)
    with stores.database.read() as transaction:
        own, line = releases_of(transaction, job), line_of(transaction, model)
        replaced = next(iter(in_use(line, labels_for(transaction, wanted))), None)
        names = transaction.scalars(select(Release.model).distinct()).all()
    parent = parent_of(job)
    if parent and parent["generation"] != code_at(history, version).code.generation:
        parent = None
    warnings = [] if replaced else successor_advice(job.name, parent, model)
    if model != job.name and model not in names:
        warnings.append(f"it is the first release under the name {model}{suggestion(model, names)}")
    parent_name = parent["release"] if parent else None
    if replaced is None:
        if wanted.shadow:
            text = f"a shadow runs beside a release of the same name, and {model} has none in use"
            raise conflict(
                "nothing_to_shadow", f"{text}: name one with --as, or leave out --shadow"
            )
        return None, parent_name, warnings
    if replaced.job != job.name and any(each in own and each.is_signed for each in line):
        warnings.append(f"it replaces {replaced.name}, which the job {replaced.job} has trained")
    rival = replaced.version if replaced in own else 0 if stands_for(job, replaced) else None
    groups = {} if rival is None else read_groups(stores.database, history, job.name, rival)
    if not any(each["metrics"] for each in groups.values()):
        groups = replaced.origin.groups
    elif replaced not in own:  # Changed code may make other use of version 0's weights.
        signed = replaced.origin.groups.items()
        groups |= {n: g for n, g in signed if n in groups and g.get("basis") == groups[n]["basis"]}
    return Current(release=replaced.name, groups=groups), parent_name, warnings
