"""Finds the tables, keys and environment variables that no part reads.

One file and one environment serve several parts, which may not all be installed, so the names of
every part are listed here. A test compares the lists with the settings classes.

A new job option need not be listed: only the aggregator checks ``[aggregator]`` and its variables.
Those that are listed may also be in ``[common]`` without a warning from the other parts.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from hetertrain_core.base.text import closest, printable, suggestion

PREFIX = "HETERTRAIN_"
TYPO_SIMILARITY_MIN = 0.8

_CONNECTION = """state_directory broker_host broker_port broker_username broker_password
    broker_websocket_path broker_ca_file tls_ca_file tls_certificate_file tls_key_file"""
_JOB = f"{_CONNECTION} job control_url authority_file task"
_RULES = """key_holder_fingerprint max_epsilon privacy_delta privacy_directory
    max_epsilon_per_year allow_without_noise privacy_witness_file job_rule_signals
    train_when send_when install_when accept_jobs accept_publishers megabytes_per_month
    processor_seconds_per_day disk_mib trainer_cpu_share trainer_memory_mib signals_seconds_max
    reserve_share trusted_tasks accept_models accept_shadows model_formats record_signals
    record_mib record_days
    predict_signals share_recordings"""
_KEYS = {
    "aggregator": f"""{_JOB} policy sync_seconds sync_deadline_seconds cut_seconds cut_fraction
        pace_steps server_rate parameters seed keep_journal new_run evaluate_on_nodes max_versions
        stop_when initial_model package code_number generation
        evaluation_seconds evaluation_nodes headline_metric
        headline_direction strategy strategy_options compression pace_seconds pacing outliers
        megabytes_per_month
        parked_nodes deadline_days privacy key_holders_file own_key_holder_state plan_instance""",
    "broker": "port",
    "cell": """node control_url claim_file state_directory advertised_host advertised_port
        listen_host listen_port probe_port broker_host broker_port drain_seconds forward
        inbox_mib_max depot forward_seconds local_versions""",
    "cloud": f"""{_CONNECTION} listen_host listen_port hosts tls_directory trusted_proxies
        role leader_lease_seconds bootstrap_token_file key_holders_file
        store_url store_endpoint store_region store_ca_file store_access_key_file
        store_secret_key_file store_ambient_credentials store_cache_mib supervisor_name
        audit_retention_days credential_retention_days
        database_url database_password_file authority_directory authority_passphrase_file broker
        advertised_host advertised_port advertised_websocket_path require_second_approval
        sso_issuer sso_client_id sso_client_secret_file sso_ca_file sso_scopes sso_groups_claim
        sso_admin_groups sso_releaser_groups sso_operator_groups sso_viewer_groups
        retired_broker_hosts allow_older_landlock""",
    "edge": f"""{_JOB} node tier follow_link south_host south_port south_embedded south_bind
        forward forward_seconds forward_mib inbox_mib_max local_versions local_after_seconds
        share_log latitude longitude own_work_config""",
    "key_holder": """state_directory listen_host listen_port max_epsilon privacy_delta batch_min
        cloud_token_file witness_file""",
    "vehicle": f"""{_JOB} {_RULES} fleet_key allow_weak_sandbox allow_older_landlock node cell cells
        cell_patience_seconds depot tier follow_link limit_link labels seed step_seconds_min
        trainer_nice
        trainer_device trainer_threads trainer_load_seconds trainer_patience_seconds signals
        signals_ca_file signals_token_file follow_job_rules share_position share_log
        share_classes takes_turns
        signals_dbc_file share_verdicts statistics_files statistics_dbc statistics_signals
        statistics_seconds""",
}
KEYS = {section: frozenset(names.split()) for section, names in _KEYS.items()}
OWNER_RULES = frozenset(_RULES.split())
"""Settings that restrict a vehicle: without one, it would do what its owner forbids."""
OTHER_VARIABLES = ("CONFIG", "TOKEN")
_OPEN = "aggregator"
"""The part whose list may be incomplete. Other parts only look for misplaced rules in its names."""


@dataclass(frozen=True, slots=True)
class Unknown:
    """A name that no part reads."""

    message: str
    lost_rule: str
    """The owner's rule that it was probably meant to set; empty: none."""


class SettingNames:
    """The names of all parts, with the actual ``fields`` of the part that is being loaded."""

    def __init__(self, section: str, fields: Iterable[str]) -> None:
        self._parts = KEYS | {section: KEYS.get(section, frozenset()).union(fields)}
        self._all = frozenset[str]().union(*self._parts.values())
        self._section = section

    def unknown_in_file(self, tables: Mapping[str, Any], file: str) -> Iterator[Unknown]:
        """Yield the unknown tables and keys of a settings file."""
        known = self._parts | {"common": self._all}
        for name, table in tables.items():
            if name not in known:
                hint = suggestion(f"[{name}]", (f"[{each}]" for each in known))
                message = f"unknown table [{name}] in {file}{hint}"
                yield Unknown(printable(message), self._rule_among(_keys({name: table})))
                continue
            for key in sorted(table.keys() - known[name]):
                homes = " or ".join(f"[{p}]" for p, keys in self._parts.items() if key in keys)
                hint = f": it belongs in {homes}" if homes else suggestion(key, known[name])
                message = f"unknown key {key} in [{name}] of {file}{hint}"
                rule = self._rule_among(_keys({key: table[key]}))
                if rule or self._knows_keys_of(name):
                    yield Unknown(printable(message), rule)

    def unknown_variables(self, environment: Mapping[str, str]) -> Iterator[Unknown]:
        """Yield the unknown ``HETERTRAIN_`` variables; a message never has their values."""
        own = (f"{part}_{key}" for part, keys in self._parts.items() for key in keys)
        known = {name.upper() for name in (*own, *self._all, *OTHER_VARIABLES)}
        for variable, value in sorted(environment.items()):
            is_known = variable.removeprefix(PREFIX) in known
            if value and variable.upper().startswith(PREFIX) and not is_known:
                name = variable[len(PREFIX) :]
                match = closest(name, known)
                hint = f": did you mean {PREFIX}{match}?" if match else ""
                rule = self._rule_among((name, name.partition("_")[2]))
                if rule or self._knows_keys_of(name.partition("_")[0].lower()):
                    yield Unknown(printable(f"unknown variable {variable}{hint}"), rule)

    def _knows_keys_of(self, part: str) -> bool:
        return part != _OPEN or self._section == _OPEN

    def _rule_among(self, keys: Iterable[str]) -> str:
        meant = (closest(key, self._all, TYPO_SIMILARITY_MIN) for key in keys)
        return next((name for name in meant if name in OWNER_RULES), "")


def _keys(value: object) -> Iterator[str]:
    """Yield the keys of a TOML value at every depth."""
    if isinstance(value, dict):
        yield from value
        value = list(value.values())
    if isinstance(value, list):
        for inner in value:
            yield from _keys(inner)
