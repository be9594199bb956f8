"""Keeps the module and argument names of earlier versions working. New code uses today's names."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import wraps
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any, TypeVar

C = TypeVar("C", bound=type[Any])

_FOLDERS = {
    ("hetertrain", "hetertrain.cli"): "broker_command completion",
    ("hetertrain", "hetertrain.client"): "agent_process",
    ("hetertrain", "hetertrain.doctor"): "checks_link checks_node",
    ("hetertrain", "hetertrain.identity"): "control enrolment security",
    ("hetertrain", "hetertrain.link"): "cell upstream",
    ("hetertrain", "hetertrain.ota"): (
        "difference downloads file_server packages released sandbox task_process"
    ),
    ("hetertrain", "hetertrain.storage"): "counts vector_file",
    ("hetertrain.core", "hetertrain.core.aggregation"): (
        "gate local_merge norm_budget partial_gate relay statistics update"
    ),
    ("hetertrain.core", "hetertrain.core.node"): ("local_model plateau worker"),
    ("hetertrain.core", "hetertrain.core.pacing"): ("clocks members selection turns"),
    ("hetertrain.core", "hetertrain.core.results"): ("evaluation metrics"),
    ("hetertrain.core", "hetertrain.core.rules"): ("eligibility"),
    ("hetertrain.core", "hetertrain.ota"): "release",
    ("hetertrain.transport", "hetertrain.storage"): (
        "database files inbox notes outbox store version_floor writer"
    ),
    ("hetertrain.wire", "hetertrain.wire.node"): (
        "evaluation_client heartbeat log_share reassembly uplink"
    ),
    ("hetertrain.wire", "hetertrain.wire.server"): (
        "broadcast downlink evaluation_server tier_feed"
    ),
    ("hetertrain_cloud", "hetertrain_cloud.aggregator"): (
        "driver file_service initial_model journal refusals replay run_id service"
    ),
    ("hetertrain_cloud", "hetertrain_cloud.evaluation"): "evaluator",
    ("hetertrain_cloud", "hetertrain_cloud.store"): "checkpoints history tensor_file",
    ("hetertrain_cloud", "hetertrain_cloud.text"): ("figure_text question_text refusal_help"),
    ("hetertrain_cloud.control", "hetertrain_cloud.control.db"): (
        "audit database problems readiness tables"
    ),
    ("hetertrain_cloud.control", "hetertrain_cloud.control.nodes"): (
        "enrolment events fleet live node_logs parked"
    ),
    ("hetertrain_cloud.control", "hetertrain_cloud.control.ota"): "releases",
    ("hetertrain_cloud.control", "hetertrain_cloud.control.pki"): (
        "authority fleet_certificate shared_authority"
    ),
    ("hetertrain_cloud.control", "hetertrain_cloud.control.replicas"): (
        "leader_requests leadership"
    ),
    ("hetertrain_cloud.control", "hetertrain_cloud.control.training"): (
        "groups job_state jobs models parameters private_jobs strategies"
    ),
    ("hetertrain_cloud.control", "hetertrain_cloud.control.upkeep"): (
        "cell_list history own_certificates release_files retention"
    ),
    ("hetertrain_cloud.control", "hetertrain_cloud.operator"): (
        "calls commands login publishing release_commands tracking"
    ),
    ("hetertrain_cloud.control", "hetertrain_cloud.schemas"): "fields job_specification",
    ("hetertrain_cloud.control.db", "hetertrain_cloud.schemas"): "fields json_values",
    ("hetertrain_cloud.control.training", "hetertrain_cloud.schemas"): "job_specification",
    ("hetertrain_cloud.control", "hetertrain_cloud.server"): "service supervisor",
    ("hetertrain_edge", "hetertrain.storage"): "model_cache",
    ("hetertrain_edge", "hetertrain_edge.private"): ("private_cell report_relay"),
    ("hetertrain_edge", "hetertrain_edge.relay"): (
        "cell_files cell_orders cell_questions cell_report"
    ),
    ("hetertrain_edge", "hetertrain_edge.updates"): (
        "backlog cell_versions forwarding local_versions saved_config stores"
    ),
    ("hetertrain_lab", "hetertrain_lab.demo"): (
        "at_work browser console_demo fleet machine monitor proxy references"
    ),
    ("hetertrain_lab", "hetertrain_lab.reports"): "live report simulation_report",
    ("hetertrain_lab", "hetertrain_lab.sim"): (
        "fuzz invariants network processes scenario simulator trainers"
    ),
    ("hetertrain_lab.bench", "hetertrain_lab.bench.cost"): (
        "agent car car_task codec large metered_car tables transfer wire"
    ),
    ("hetertrain_lab.bench", "hetertrain_lab.bench.learning"): (
        "fidelity limit models month month_run month_tasks niid parts poison privacy "
        "reconstruction rivals schemes speedup strategies"
    ),
    ("hetertrain_lab.bench", "hetertrain_lab.bench.scale"): (
        "aggregate console control edge load plane session_cloud session_fleet "
        "session_rights sessions small_updates"
    ),
    ("hetertrain_vehicle", "hetertrain.live"): "kuksa",
    ("hetertrain_vehicle.rules", "hetertrain.live"): "can_bus kuksa sources",
    ("hetertrain_vehicle", "hetertrain_vehicle.ota"): "assignment model_slot releases trust",
    ("hetertrain_vehicle", "hetertrain_vehicle.rules"): ("budgets network_type permission"),
    ("hetertrain_vehicle", "hetertrain_vehicle.training"): (
        "cpu_limit trainer trainer_process trainer_supervisor watchdog"
    ),
}
"""The modules that went from one package to another."""
_IN_CONTROL = {
    "api.evaluations": "questions.evaluation_view",
    "api.shared_limits": "replicas.shared_limits",
    "diagnosis": "findings.diagnosis",
    "nodes.diagnosis": "findings.diagnosis",
    "nodes.forgetting": "operations.forgetting",
    "ota.release_files": "upkeep.release_files",
    "ota.release_news": "nodes.release_news",
    "ota.rollouts": "upkeep.rollouts",
    "ota.stored_package": "stored_package",
    "questions.tables": "db.question_tables",
    "shared.tables": "db.shared_tables",
    "sso.settings": "sso_settings",
    "training.divergence": "findings.divergence",
    "training.drift": "findings.drift",
    "training.outliers": "findings.outliers",
    "training.yielding": "upkeep.yielding",
}
"""The modules that went to another layer of the control plane."""
_TRIAL_MODULES = "comparison data fleet probe rehearsal settings timing updates"
MOVED = {
    **{
        f"{old}.{name}": f"{new}.{name}"
        for (old, new), names in _FOLDERS.items()
        for name in names.split()
    },
    **{
        f"hetertrain_lab.trial_{name}": f"hetertrain_lab.trial.{name}"
        for name in _TRIAL_MODULES.split()
    },
    **{
        f"hetertrain_cloud.control.{old}": f"hetertrain_cloud.control.{new}"
        for old, new in _IN_CONTROL.items()
    },
    "hetertrain_lab.sim.schedule": "hetertrain_cloud.forecast.schedule",
    "hetertrain_lab.private_trial": "hetertrain_lab.trial.private",
    "hetertrain_vehicle.device": "hetertrain.task.device",
    "hetertrain_vehicle.training.device": "hetertrain.task.device",
    "hetertrain_vehicle.training.proximal": "hetertrain.task.proximal",
    "hetertrain_lab.bench.secured_cloud": "hetertrain_lab.bench.launcher",
    "hetertrain_lab.rivals.flower_environment": "hetertrain_lab.rivals.environment",
    "hetertrain.logs.units": "hetertrain.signals.units",
    "hetertrain_vehicle.signals": "hetertrain.live.table",
    "hetertrain_vehicle.rules.signals": "hetertrain.live.table",
    "hetertrain_lab.reference": "hetertrain_tools.reference",
    "hetertrain_lab.screenshots": "hetertrain_tools.screenshots",
    "hetertrain_lab.demo.screenshots": "hetertrain_tools.screenshots",
    "hetertrain_lab.process": "hetertrain_lab.sim.processes",
    "hetertrain_lab.progress": "hetertrain.cli.progress",
    "hetertrain_cloud.server.probes": "hetertrain.transport.probes",
    "hetertrain_edge.cell.probes": "hetertrain.transport.probes",
    "hetertrain_cloud.control.ota.release_alerts": "hetertrain_cloud.control.alerts.releases",
    "hetertrain_cloud.control.api.job_bodies": "hetertrain_cloud.schemas.jobs",
    "hetertrain.wire.package": "hetertrain.ota.messages",
    "hetertrain_cloud.control.broker_access": "hetertrain_cloud.control.broker.access",
}


class _Aliases:
    """Finds and loads an old name as the very module that replaced it."""

    def find_spec(
        self, name: str, _path: Sequence[str] | None = None, _target: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]  # importlib.abc is slow to import

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        # The import system returns what it finds in sys.modules afterwards.
        sys.modules[module.__name__] = import_module(MOVED[module.__name__])


def forward(package: str, module: str) -> Callable[[str], object]:
    """Return a ``__getattr__`` for a package that used to be its own submodule ``module``."""

    def find(name: str) -> object:
        # `from package import submodule` asks here first, and must not load `module`.
        if name.startswith("__") or PathFinder.find_spec(name, sys.modules[package].__path__):
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return getattr(import_module(f"{package}.{module}"), name)

    return find


def forward_names(module: str, **siblings: str) -> Callable[[str], object]:
    """Return a ``__getattr__`` for a module whose names went to its siblings: sibling="a b"."""

    def find(name: str) -> object:
        for sibling, names in siblings.items():
            if name in names.split():
                return getattr(import_module(f"{module.rpartition('.')[0]}.{sibling}"), name)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return find


def renamed_arguments(**names: str) -> Callable[[C], C]:
    """Return a decorator after which a class also takes earlier keywords, given as old="new"."""

    def decorate(cls: C) -> C:
        init = cls.__init__

        @wraps(init)
        def accept_old(self: object, /, *args: object, **keywords: object) -> None:
            old = {names[name]: keywords.pop(name) for name in names if name in keywords}
            init(self, *args, **keywords, **old)

        cls.__init__ = accept_old
        return cls

    return decorate


sys.meta_path.insert(0, _Aliases())  # First, or a moved package's stale folder would be found.
