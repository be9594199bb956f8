"""Finds the tables, keys and environment variables that no part reads.

One file and one environment serve several parts, which may not all be installed, so the names of
every part are listed here. A test compares the lists with the settings classes.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from hetertrain_core.base.text import closest, suggestion

PREFIX = "HETERTRAIN_"
PREFIX_SIMILARITY_MIN = 0.9
"""A prefix with one wrong character, such as ``HETER_TRAIN_``, is this similar to ``PREFIX``."""

_CONNECTION = """state_directory broker_host broker_port broker_username broker_password
    broker_websocket_path broker_ca_file tls_ca_file tls_certificate_file tls_key_file"""
_JOB = f"{_CONNECTION} job control_url authority_file task"
_KEYS = {
    "aggregator": f"""{_JOB} policy sync_seconds sync_deadline_seconds cut_seconds cut_fraction
        pace_steps server_rate parameters seed keep_journal new_run evaluate_on_nodes max_versions
        stop_when initial_model package code_number generation
        evaluation_seconds evaluation_nodes headline_metric
        headline_direction strategy strategy_options compression pace_seconds pacing outliers
        megabytes_per_month fix_batch_norm shared_moment class_offset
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
    "vehicle": f"""{_JOB} fleet_key allow_weak_sandbox allow_older_landlock node cell cells
        key_holder_fingerprint max_epsilon privacy_delta privacy_directory max_epsilon_per_year
        allow_without_noise privacy_witness_file job_rule_signals train_when send_when install_when
        accept_jobs accept_publishers megabytes_per_month processor_seconds_per_day disk_mib
        trainer_cpu_share trainer_memory_mib signals_seconds_max reserve_share trusted_tasks
        accept_models accept_shadows model_formats record_signals record_mib record_days
        predict_signals share_recordings
        cell_patience_seconds depot tier follow_link limit_link labels seed step_seconds_min
        trainer_nice
        trainer_device trainer_threads trainer_load_seconds trainer_patience_seconds signals
        signals_ca_file signals_token_file follow_job_rules share_position share_log
        share_classes takes_turns
        signals_dbc_file share_verdicts statistics_files statistics_dbc statistics_signals
        statistics_seconds""",
}
KEYS = {section: frozenset(names.split()) for section, names in _KEYS.items()}
OTHER_VARIABLES = ("CONFIG", "TOKEN")
_SERVICE_LINK = re.compile(
    r"(\w+?)_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT(_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?)?)"
)


def own_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that are not empty, and that Kubernetes has not set for a service.

    A service named ``hetertrain-broker`` gives every pod ``HETERTRAIN_BROKER_SERVICE_HOST``,
    ``HETERTRAIN_BROKER_PORT=tcp://…`` and more. A port number in the latter is the user's own.
    """

    def is_link(name: str, value: str) -> bool:
        if not (link := _SERVICE_LINK.fullmatch(name)):
            return False
        return f"{link[1]}_SERVICE_HOST" in environment and (link[2] != "PORT" or "://" in value)

    return {name: text for name, text in environment.items() if text and not is_link(name, text)}


class SettingNames:
    """The names of all parts, with the actual ``fields`` of the part that is being loaded."""

    def __init__(self, section: str, fields: Iterable[str]) -> None:
        self._parts = KEYS | {section: KEYS.get(section, frozenset()).union(fields)}
        self._all = frozenset[str]().union(*self._parts.values())
        self._section = section

    def unknown_in_file(self, tables: Mapping[str, Any], file: str) -> Iterator[str]:
        """Yield a message for each unknown table and key of a settings file."""
        known = self._parts | {"common": self._all}
        for name, table in tables.items():
            if name not in known:
                hint = suggestion(f"[{name}]", (f"[{each}]" for each in known))
                yield f"unknown table [{name}] in {file}{hint}"
                continue
            for key in sorted(table.keys() - known[name]):
                homes = " or ".join(f"[{p}]" for p, keys in self._parts.items() if key in keys)
                hint = f": it belongs in {homes}" if homes else suggestion(key, known[name])
                yield f"unknown key {key} in [{name}] of {file}{hint}"
            if name in ("common", self._section):
                yield from self._nested_settings(name, table, file)

    def _nested_settings(self, name: str, table: Mapping[str, Any], file: str) -> Iterator[str]:
        """Find the lines that were appended below a header such as ``[vehicle.labels]``.

        Settings of one word, such as ``depot``, are likely labels, so they are not reported.
        """
        for key, inner in table.items():
            for each in inner if isinstance(inner, dict) else ():
                if "_" in each and each in self._parts[self._section]:
                    yield f"setting {each} inside [{name}.{key}] of {file}: it belongs in [{name}]"

    def unknown_variables(self, variables: Iterable[str]) -> Iterator[str]:
        """Yield a message for each unknown name that begins with ``HETERTRAIN_``, and for each
        that ends with one of this part's settings and has a misspelt prefix.
        """
        own = (f"{part}_{key}" for part, keys in self._parts.items() for key in keys)
        known = {f"{PREFIX}{name.upper()}" for name in (*own, *self._all, *OTHER_VARIABLES)}
        endings = tuple(f"_{key.upper()}" for key in self._parts[self._section])
        for variable in sorted(set(variables) - known):
            name = variable.upper()
            is_misspelt = name.endswith(endings) and closest(
                name[: len(PREFIX)], [PREFIX], PREFIX_SIMILARITY_MIN
            )
            if name.startswith(PREFIX) or is_misspelt:
                match = closest(name[len(PREFIX) :], (each.removeprefix(PREFIX) for each in known))
                hint = f": did you mean {PREFIX}{match}?" if match else ""
                yield f"unknown variable {variable}{hint}"
