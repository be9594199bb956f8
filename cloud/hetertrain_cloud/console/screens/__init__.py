"""The screens, in the order of the menu and of its tabs.

It may import what ``console`` may.
"""

from hetertrain_cloud.console.screens import (
    alerts,
    compare,
    enrolment_tokens,
    gateways,
    job,
    job_form,
    jobs,
    node,
    nodes,
    overview,
    queries,
    refusals,
    releases,
    versions,
)
from hetertrain_cloud.console.screens.admin import audit, me, settings, tokens, users
from hetertrain_cloud.console.view import Screen

ALL: list[Screen] = [
    overview.SCREEN,
    alerts.SCREEN,
    jobs.SCREEN,
    job_form.NEW,
    compare.SCREEN,
    job.SCREEN,
    job_form.EDIT,
    versions.SCREEN,
    versions.ONE,
    refusals.SCREEN,
    releases.SCREEN,
    releases.ONE,
    nodes.SCREEN,
    node.SCREEN,
    gateways.SCREEN,
    enrolment_tokens.SCREEN,
    queries.SCREEN,
    queries.ONE,
    audit.SCREEN,
    settings.SCREEN,
    users.SCREEN,
    tokens.SCREEN,
    me.SCREEN,
]
