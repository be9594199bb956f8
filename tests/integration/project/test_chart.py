"""The Helm chart, rendered: what it refuses, how its pods are confined, and that the real commands
take what it gives them. ``script/test-kubernetes`` runs it.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import tomllib
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml
from prometheus_client import CollectorRegistry, Gauge

from hetertrain import _cli
from hetertrain_cloud.key_holder.key_holders import KeyHolders
from hetertrain_core.base import config
from tests.support.cloud.control import control_plane
from tests.support.processes.commands import ROOT
from tests.support.programs import from_conda_forge
from tests.support.waiting import WAIT_SECONDS

pytestmark = pytest.mark.slow
CHART = ROOT / "cloud" / "chart"
LEAST = {
    "images": {"hetertrain": "r.example.org/hetertrain:1", "broker": "r.example.org/broker:1"},
    "database": {"url": "postgresql://fleet@db.example.org/fleet"},
    "store": {"url": "s3://models/fleet"},
}
BALANCED = {"type": "LoadBalancer", "annotations": {"example.org/name": "{node}.example.org"}}
TRUSTEE = {"url": "https://t.example.org:8444", "secret": "trustee", "independent": True}
VALUES: dict[str, dict[str, Any]] = {
    "least": {},
    "public": {
        "images": {"keyHolder": "r.example.org/key-holder:1", "pullSecrets": ["registry"]},
        "store": {"secret": ""},
        "settings": {
            "require_second_approval": True,
            "audit_retention_days": 3650,
            "sso_issuer": "https://login.example.org",
            "sso_client_id": "hetertrain",
            "sso_admin_groups": "it;fleet admins",
        },
        "control": {
            "hosts": ["fleet.example.org"],
            "tlsSecret": "console",
            "ssoSecret": "sso",
            "service": BALANCED,
        },
        "broker": {"host": "broker.example.org", "service": BALANCED | {"port": 443}},
        "cells": {
            "replicas": 3,
            "host": "{node}.cells.example.org",
            "service": BALANCED,
            "settings": {"inbox_mib_max": 2_000_000},
            "nodeSelector": {"pool": "cells"},
        },
        "keyHolder": {"enabled": True, "settings": {"max_epsilon": 8, "privacy_delta": 1e-7}},
        "otherKeyHolders": {"trustee": TRUSTEE | {"fingerprint": "ab" * 32}},
        "monitoring": {"serviceMonitor": True, "rules": True, "dashboard": True},
        "antiAffinity": "required",
        "tolerations": [{"key": "pool", "operator": "Exists"}],
        "extraEnv": [{"name": "TZ", "value": "UTC"}],
    },
    "without DNS": {
        "store": {"endpoint": "https://10.0.0.2:8333", "caSecret": "store-ca"},
        "control": {"service": {"clusterIP": "fd00::10"}},
        "broker": {"service": {"clusterIP": "10.96.0.11"}},
        "cells": {"replicas": 2, "addresses": ["10.96.0.12", "10.96.0.13", "10.96.0.14"]},
        "extraVolumes": [{"name": "tasks", "configMap": {"name": "tasks"}}],
        "extraVolumeMounts": [{"name": "tasks", "mountPath": "/tasks"}],
    },
}
Object = dict[str, Any]


def helm_program() -> Path:
    return from_conda_forge("kubernetes-helm") / "helm"


def helm(verb: list[str], values: Object) -> subprocess.CompletedProcess[str]:
    least = [f"--set-json={key}={json.dumps(LEAST[key] | values.get(key, {}))}" for key in LEAST]
    return subprocess.run(
        [helm_program(), *verb, CHART, "--namespace=ns", "--values=-", *least],
        input=json.dumps(values),
        capture_output=True,
        text=True,
        timeout=WAIT_SECONDS,
        check=False,
        env=os.environ | {"KUBECONFIG": os.devnull},
    )


def render(values: Object) -> dict[tuple[str, str], Object]:
    done = helm(["template", "hetertrain"], values)
    assert done.returncode == 0, done.stderr
    found = [each for each in yaml.safe_load_all(done.stdout) if each]
    named = {(o["kind"], o["metadata"]["name"].removeprefix("hetertrain-")): o for o in found}
    assert len(named) == len(found)
    return named


@cache
def rendered(name: str) -> dict[tuple[str, str], Object]:
    return render(VALUES[name])


def pods(name: str) -> Iterator[tuple[Object, Object]]:
    """Yield each workload, and its pods' specification."""
    for (kind, _), each in rendered(name).items():
        if kind in ("Deployment", "StatefulSet"):
            yield each, each["spec"]["template"]["spec"]


def containers(pod: Object) -> list[Object]:
    return [*pod.get("initContainers", ()), *pod["containers"]]


@pytest.mark.parametrize("name", VALUES)
def test_the_chart_lints(name: str) -> None:
    done = helm(["lint", "--strict"], VALUES[name])
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"images": {"hetertrain": ""}}, "hetertrain"),
        ({"database": {"url": "sqlite:///control.db"}}, "database"),
        ({"database": {"url": "postgresql://fleet:secret@db/fleet"}}, "database"),
        ({"store": {"url": "/var/lib/models"}}, "store"),
        ({"control": {"replicas": 0}}, "replicas"),
        ({"control": {"hosts": ["https://fleet.example.org"]}}, "hosts"),
        ({"control": {"drainSeconds": -1}}, "drainSeconds"),
        ({"control": {"service": {"sessionAffinity": "Cookie"}}}, "sessionAffinity"),
        ({"cells": {"service": {"externalTrafficPolicy": "local"}}}, "externalTrafficPolicy"),
        ({"broker": {"replicas": 2}}, "replicas"),
        ({"cell": {"replicas": 2}}, "cell"),
        ({"cells": {"replicas": 2, "host": "cells.example.org"}}, "host"),
        ({"cells": {"replicas": 2, "addresses": ["10.96.0.12"]}}, "1 entries for 2 cells"),
        ({"cells": {"settings": {"drain_seconds": 600}}}, "sets drain_seconds itself"),
        ({"settings": {"database_url": "postgresql://a@b/c"}}, "sets database_url itself"),
        ({"keyHolder": {"enabled": True}}, "keyHolder"),
        ({"otherKeyHolders": {"trustee": TRUSTEE}}, "fingerprint"),
    ],
)
def test_bad_values_are_refused_by_name(values: Object, named: str) -> None:
    done = helm(["template", "hetertrain"], values)
    assert done.returncode != 0
    assert named in done.stderr.replace("hetertrain:\n", "")


@pytest.mark.parametrize("name", VALUES)
def test_every_pod_is_confined_probed_and_kept_apart(name: str) -> None:
    found = list(pods(name))
    assert len(found) == 4 + (name == "public")
    for workload, pod in found:
        assert pod["securityContext"]["runAsNonRoot"]
        assert pod["securityContext"]["runAsUser"] > 0
        assert (pod["automountServiceAccountToken"], pod["enableServiceLinks"]) == (False, False)
        assert pod["affinity"]["podAntiAffinity"]
        claims = workload["spec"].get("volumeClaimTemplates", ())
        volumes = {v["name"] for v in pod["volumes"]} | {c["metadata"]["name"] for c in claims}
        assert volumes == {m["name"] for c in containers(pod) for m in c["volumeMounts"]}
        for container in containers(pod):
            assert container["securityContext"] == {
                "allowPrivilegeEscalation": False,
                "readOnlyRootFilesystem": True,
                "capabilities": {"drop": ["ALL"]},
            }
            assert container["resources"]["requests"].keys() == {"cpu", "memory"}
        assert pod["containers"][0].keys() >= {"startupProbe", "livenessProbe", "readinessProbe"}
        if workload["spec"]["replicas"] > 1:
            part = workload["metadata"]["name"].removeprefix("hetertrain-")
            budget = rendered(name)["PodDisruptionBudget", part]["spec"]
            assert budget["selector"] == workload["spec"]["selector"]


def test_no_container_that_vehicles_reach_by_mqtt_sees_the_authority() -> None:
    seeing = {
        container["name"]
        for _, pod in pods("public")
        for container in containers(pod)
        if "authority" in {mount["name"] for mount in container["volumeMounts"]}
    }
    assert seeing == {"control", "aggregators", "credential"}


def test_an_upgrade_ends_broker_and_control_planes_only_once_new_ones_are_ready() -> None:
    for part in ("broker", "control"):
        strategy = rendered("least")["Deployment", part]["spec"]["strategy"]
        assert strategy == {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}


def parsed(name: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Return each container's arguments and settings, as ``hetertrain`` reads them in pod 0."""
    commands, found, warnings = _cli.installed_commands(), {}, []
    monkeypatch.setattr(config, "warn", warnings.extend)
    files = rendered(name)["ConfigMap", "cell"]["data"]
    (folder / "cell.toml").write_text(files.get("hetertrain-cell-0.toml", ""))
    for workload, pod in pods(name):
        for container in containers(pod):
            if "args" not in container or not workload["spec"]["replicas"]:
                continue
            words = [word.replace("/etc/hetertrain", str(folder)) for word in container["args"]]
            with monkeypatch.context() as patch:
                for each in container["env"]:
                    value = each.get("value", "$(POD_NAME)")
                    pod_name = f"{workload['metadata']['name']}-0"
                    patch.setenv(each["name"], value.replace("$(POD_NAME)", pod_name))
                arguments = _cli._parse(words, commands)
                _cli._load_settings(arguments, commands)
            mounts = [mount["mountPath"] for mount in container["volumeMounts"]]
            for each in container["env"]:
                if (value := each.get("value", "")).startswith("/"):
                    assert any(Path(value).is_relative_to(mount) for mount in mounts), each
            found[container["name"]] = getattr(arguments, "settings", arguments)
    assert warnings == []
    return found


@pytest.mark.parametrize("name", VALUES)
def test_the_commands_take_what_the_chart_gives_them(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = parsed(name, tmp_path, monkeypatch)
    control, aggregators = found["control"], found["aggregators"]
    assert (control.role, aggregators.role) == ("control", "aggregators")
    assert aggregators.supervisor_name == "hetertrain-aggregators-0"
    assert re.fullmatch(r"https://\[?(.+?)]?:8443", found["renewal"].url)[1] in control.host_names
    assert control.store_ambient_credentials == (name == "public")
    if name == "public":
        assert (control.audit_retention_days, control.require_second_approval) == (3650, True)
        assert (control.advertised_host, control.broker_port) == ("broker.example.org", 443)
        assert found["cell"].advertised_host == "hetertrain-cell-0.cells.example.org"
        assert found["cell"].inbox_mib_max == 2_000_000
        assert found["key-holder"].privacy_delta == 1e-7
    if name == "without DNS":
        assert (found["cell"].advertised_host, control.broker_host) == ("10.96.0.12", "10.96.0.11")


@pytest.mark.parametrize(("name", "listed"), [("least", []), ("public", ["cloud", "trustee"])])
def test_the_cloud_reads_the_list_of_key_holders(
    name: str, listed: list[str], tmp_path: Path
) -> None:
    file = tmp_path / "key-holders.toml"
    file.write_text(rendered(name)["ConfigMap", "key-holders"]["data"][file.name])
    addresses = KeyHolders(file, None).addresses()
    assert list(addresses) == listed
    volumes = rendered(name)["Deployment", "control"]["spec"]["template"]["spec"]["volumes"]
    _, *secrets = next(each["projected"]["sources"] for each in volumes if "projected" in each)
    mounted = [each["secret"]["items"][0]["path"] for each in secrets]
    assert mounted == [str(address.token_file) for address in addresses.values()]


def test_scaling_gives_each_cell_an_address_and_restarts_none() -> None:
    before = rendered("without DNS")
    cells = VALUES["without DNS"]["cells"] | {"replicas": 3}
    after = render(VALUES["without DNS"] | {"cells": cells})
    assert after.keys() - before.keys() == {("Service", "cell-2")}
    told = tomllib.loads(after["ConfigMap", "cell"]["data"]["hetertrain-cell-2.toml"])["cell"]
    assert (
        told["advertised_host"] == after["Service", "cell-2"]["spec"]["clusterIP"] == "10.96.0.14"
    )
    for key, each in before.items():
        assert each.get("spec", {}).get("template") == after[key].get("spec", {}).get("template")


def queries() -> list[str]:
    """Return the expressions of the rendered rules and dashboard."""
    dashboard = json.loads(rendered("public")["ConfigMap", "monitoring"]["data"]["hetertrain.json"])
    (group,) = rendered("public")["PrometheusRule", "monitoring"]["spec"]["groups"]
    targets = [target for panel in dashboard["panels"] for target in panel["targets"]]
    return [each["expr"] for each in (*group["rules"], *targets)]


def test_rules_and_dashboard_use_only_metrics_and_labels_that_exist(tmp_path: Path) -> None:
    labels: dict[str, set[str]] = {}
    with control_plane(tmp_path) as bench, pytest.MonkeyPatch.context() as patch:
        register = CollectorRegistry.register

        def note(registry: CollectorRegistry, gauge: Gauge) -> None:
            labels[gauge._name] = set(gauge._labelnames)  # One without samples shows none.
            register(registry, gauge)

        patch.setattr(CollectorRegistry, "register", note)
        assert bench.client("viewer").get("/metrics").status_code == 200
    for query in (each for each in queries() if "hetertrain_" in each):
        used = " ".join(re.findall(r"by \((.*?)\)", query) + re.findall(r"(\w+)=~?\"", query))
        for metric in re.findall(r"hetertrain_\w+", query):
            assert set(re.findall(r"\w+", used)) - {"namespace"} <= labels[metric], query


def traffic(objects: dict[tuple[str, str], Object]) -> list[tuple[object, object]]:
    """Return the affinity and the traffic policy of control planes, broker and a cell."""
    services = (objects["Service", name]["spec"] for name in ("control", "broker", "cell-0"))
    return [(each.get("sessionAffinity"), each.get("externalTrafficPolicy")) for each in services]


def test_only_the_api_is_sticky_and_keeps_addresses_unless_the_values_say_otherwise() -> None:
    assert traffic(rendered("without DNS")) == [("ClientIP", None), (None, None), (None, None)]
    assert traffic(rendered("public")) == [("ClientIP", "Local"), *[(None, "Cluster")] * 2]
    local = {"service": {"type": "LoadBalancer", "externalTrafficPolicy": "Local"}}
    cluster = {"service": {"type": "LoadBalancer", "externalTrafficPolicy": "Cluster"}}
    found = render({"control": cluster, "broker": local, "cells": local | {"replicas": 1}})
    assert traffic(found) == [("ClientIP", "Cluster"), *[(None, "Local")] * 2]


@pytest.mark.parametrize("controller", [0, 1])
def test_the_manuals_values_for_aws_reach_services_and_pods(controller: int) -> None:
    section = (ROOT / "docs/how-to/kubernetes.md").read_text().partition("### On AWS")[2]
    values = yaml.safe_load(re.findall(r"```yaml\n(.*?)```", section, re.DOTALL)[controller])
    found = render(values)
    assert found["Service", "control"]["spec"]["sessionAffinity"] == "None"
    for name in ("control", "broker"):
        annotations = found["Service", name]["metadata"]["annotations"]
        assert annotations == values[name]["service"]["annotations"]
    pod, seconds = (
        found["Deployment", "control"]["spec"]["template"]["spec"],
        values["control"]["drainSeconds"],
    )
    assert pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"] == [
        "sleep",
        str(seconds),
    ]
    assert pod["terminationGracePeriodSeconds"] == seconds + 27
