"""Install the Helm chart in a new namespace, enrol three vehicles, train and release; then delete
each kind of pod, upgrade, and scale the cells down; then run a private job, and kill its aggregator
and the key holder. It fails if versions pause for more than 60 s, if an acknowledged update is lost
or merged twice, or if the ledger differs from the private job's versions. It deletes its namespace
and nothing else, so the database and the store keep what it wrote. The cluster must provide
six volumes of 1 GiB.
"""

from __future__ import annotations

import argparse
import ipaddress
import json
import secrets
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from tests.deploy.cluster import WAIT_SECONDS, Namespace, TrialError, is_ready, wait_for
from tests.deploy.training_record import Version, acknowledged, lost_and_repeated, pause_seconds

CHART = Path(__file__).resolve().parents[2] / "cloud" / "chart"
PAUSE_SECONDS_MAX = 60
JOB = "driving"
JOB_OPTIONS = 'task = "hetertrain_lab.driving:DrivingTask"\npacing = "fixed"\npace_seconds = 2.0\n'
PRIVATE_JOB, PRIVATE_VERSIONS = "private", 10
PRIVATE_OPTIONS = f"""
task = "hetertrain_lab.driving:DrivingTask"
pace_steps = 8  # Of 0.5 s each, so that the job outlasts the kills.

[privacy]
epsilon = 8
vehicles = 3
reports = {PRIVATE_VERSIONS}
versions = {PRIVATE_VERSIONS}
batch_min = 2
evaluation_share = 0
"""
CELLS = ("hetertrain-cell-0", "hetertrain-cell-1")
CONSOLE_HOST = "console.example.org"

# These run in pods.
RELAY = """
import json, sys, tomllib, urllib.parse
from hetertrain.errors import ControlError
from hetertrain_core.identity.control import ControlClient
login = tomllib.load(open("/data/.config/hetertrain/login.toml", "rb"))
pem = open("/data/authority/authority.crt").read()
client = ControlClient(sys.argv[1], authority_pem=pem, token=login["token"], timeout_seconds=5)
for line in sys.stdin:
    path, _, query = line.strip().partition("?")
    try:
        print(json.dumps(client.get(path, **dict(urllib.parse.parse_qsl(query)))), flush=True)
    except ControlError as error:
        print(json.dumps(f"{error.problem}: {error}"), flush=True)
"""
FAVOURITES = """
import itertools, sys
from hetertrain_core.protocol.exchanges.shards import CellAddress, CellList, ranked
cells = CellList(number=1, cells=tuple(CellAddress(name=n, host="h", port=1) for n in sys.argv[1:]))
for cell in sys.argv[1:]:
    print(next(f"car-{n}" for n in itertools.count() if ranked(cells, f"car-{n}")[0].name == cell))
"""
KEY_HOLDER = """
import os, pathlib
from hetertrain_cloud.key_holder.key_holders import KeyHolders
file = pathlib.Path(os.environ["HETERTRAIN_CLOUD_KEY_HOLDERS_FILE"])
print(KeyHolders(file, None).reach().port.identify())
"""
HANDSHAKE = """
import socket, ssl, sys
context = ssl.create_default_context(cafile="/data/other/authority.crt")
context.wrap_socket(socket.create_connection((sys.argv[1], 8443), 20), server_hostname=sys.argv[2])
"""


def parse(words: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="script/test-kubernetes", description=__doc__)
    needed = partial(parser.add_argument_group("required").add_argument, required=True)
    needed("--kubeconfig", type=_file)
    needed("--context", type=_text)
    for target in ("hetertrain", "broker", "key-holder"):
        needed(f"--{target}-image", type=_text, help=f"of the Dockerfile's target {target}")
    needed("--database-url", type=_text, help="postgresql://USER@HOST/NAME of an empty database")
    needed("--store-url", type=_text, help="s3://BUCKET/PREFIX")
    needed("--store-endpoint", type=_text, help="the store's URL, as pods reach it")
    for secret in ("database-password", "store-access-key", "store-secret-key"):
        needed(f"--{secret}-file", type=_file)
    parser.add_argument(
        "--first-address",
        type=ipaddress.ip_address,
        help="for a cluster without DNS: the first of five free addresses for Services",
    )
    parser.add_argument("--storage-class", default="", help="unset: the cluster's default")
    parser.add_argument("--logs", type=Path, help="a folder for the pods' logs after each step")
    parser.add_argument("--keep", action="store_true", help="do not delete the namespace")
    return parser.parse_args(words)


def _file(text: str) -> Path:
    if not Path(text).is_file():
        raise argparse.ArgumentTypeError(f"{text!r} is no file")
    return Path(text)


def _text(text: str) -> str:
    if not text.strip():  # kubectl would take its current context.
        raise argparse.ArgumentTypeError("it is empty")
    return text


def say(text: str) -> None:
    sys.stdout.write(f"{time.strftime('%T')}  {text}\n")
    sys.stdout.flush()


class Trial:
    """A release of the chart, with an operator's pod and vehicles beside it."""

    def __init__(self, given: argparse.Namespace, namespace: Namespace) -> None:
        self.given, self.namespace = given, namespace
        first = given.first_address
        control, broker, holder, *self.addresses = (
            str(first + n) if first else "" for n in range(5)
        )
        self.host = control or f"hetertrain-control.{namespace.name}.svc"
        self.url = f"https://[{self.host}]:8443" if ":" in control else f"https://{self.host}:8443"
        volume = {"size": "1Gi", "className": given.storage_class}
        small = {"resources": {"requests": {"cpu": "100m"}}}
        self.values: dict[str, Any] = {
            "images": {
                "hetertrain": given.hetertrain_image,
                "broker": given.broker_image,
                "keyHolder": given.key_holder_image,
            },
            "database": {"url": given.database_url},
            "store": {"url": given.store_url, "endpoint": given.store_endpoint},
            "control": small | {"service": {"clusterIP": control}},
            "aggregators": {"storage": volume},
            "broker": {"service": {"clusterIP": broker}},
            "cells": {
                "replicas": 0,
                "storage": volume,
                "addresses": self.addresses if first else [],
            },
            "keyHolder": {
                "enabled": True,
                "settings": {"batch_min": 2},
                "service": {"clusterIP": holder},
                "storage": volume,
                "witnessStorage": volume,
            },
            "monitoring": {"dashboard": True},
        }
        self.relay: subprocess.Popen[str] | None = None
        self.vehicles: list[str] = []
        self.versions: list[Version] = []
        self.pauses: dict[str, tuple[float, float]] = {}
        self.fingerprint = ""

    def operate(self, *arguments: str, given: str = "") -> str:
        return self.namespace.execute("operator", "hetertrain", *arguments, given=given)

    def read(self, path: str) -> str:
        return self.namespace.execute("operator", "cat", path)

    def get(self, path: str) -> Any:
        """Ask the API until it answers."""
        relay, answers = self.relay, []
        assert relay is not None
        assert relay.stdin is not None
        assert relay.stdout is not None

        def ask() -> Any:
            relay.stdin.write(f"{path}\n")
            relay.stdin.flush()
            if not select.select([relay.stdout], [], [], WAIT_SECONDS)[0]:
                raise TrialError("the operator's pod does not answer")
            answers.append(json.loads(relay.stdout.readline()))
            if isinstance(answers[-1], str):
                say(f"  GET {path}: {answers[-1]}")
            return isinstance(answers[-1], dict)

        wait_for(f"an answer to GET {path}", ask)
        return answers[-1]

    def helm(self, verb: str) -> None:
        arguments = ("hetertrain", str(CHART), "--values=-", "--wait", f"--timeout={WAIT_SECONDS}s")
        self.namespace.helm(verb, *arguments, given=json.dumps(self.values))

    def install(self) -> None:
        given, namespace = self.given, self.namespace
        wait_for("the service account", lambda: namespace.kubectl("get", "serviceaccounts"))
        namespace.create_secret(
            "operator",
            {
                "password": secrets.token_hex(16),
                "job.toml": JOB_OPTIONS,
                "private.toml": PRIVATE_OPTIONS,
            },
        )
        namespace.create_pod("operator", given.hetertrain_image, "sleep infinity", "operator")
        wait_for("the operator's pod", lambda: all(map(is_ready, namespace.pods())))
        self.operate("authority", "create", "--authority-directory=/data/authority")
        names = namespace.execute("operator", "ls", "/data/authority").split()
        for name, files in {
            "authority": {name: self.read(f"/data/authority/{name}") for name in names},
            "database": {"password": given.database_password_file.read_text()},
            "store": {
                "access-key": given.store_access_key_file.read_text(),
                "secret-key": given.store_secret_key_file.read_text(),
            },
            "key-holder": {"token": secrets.token_hex(24)},
        }.items():
            namespace.create_secret(f"hetertrain-{name}", files)
        self.helm("install")
        self.operate(
            *("login", f"--url={self.url}", "--name=admin", "--password-file=/secret/password"),
            "--authority-file=/data/authority/authority.crt",
            "--bootstrap-file=/data/authority/bootstrap-token",
        )
        command = ["exec", "--stdin", "operator", "--", "python3", "-c", RELAY, self.url]
        self.relay = subprocess.Popen(
            namespace.kubectl_command + command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.fingerprint = self.key_holder()

    def key_holder(self) -> str:
        """Return the key holder's fingerprint, as an aggregator gets it."""
        return self.namespace.execute("hetertrain-aggregators-0", "python3", "-c", KEY_HOLDER)

    def add_cells(self) -> None:
        hosts = self.values["cells"]["addresses"] or [f"{{node}}.{self.namespace.name}.svc"]
        wanted = ("--role=gateway", "--uses=2", *(f"--shard-host={host}" for host in hosts))
        claim = self.operate("enrolment-token", "create", *wanted)
        self.namespace.create_secret("hetertrain-cell-claim", {"claim": claim})
        self.scale_cells(len(CELLS))

    def scale_cells(self, replicas: int) -> None:
        self.values["cells"]["replicas"] = replicas
        self.helm("upgrade")

    def train(self) -> None:
        """Start a vehicle for each cell, and one at the cloud's broker."""
        self.operate("publisher", "create", "admin")
        self.operate("job", "create", JOB, "/secret/job.toml", "--start")
        claim = self.operate("enrolment-token", "create", "--role=vehicle", "--uses=3")
        self.namespace.create_secret("vehicles", {"claim": claim})
        in_cells = self.namespace.execute("operator", "python3", "-c", FAVOURITES, *CELLS).split()
        self.vehicles = [*in_cells, "car-direct"]
        for index, name in enumerate(self.vehicles):
            script = (
                f"hetertrain vehicle enroll --url {self.url} --token-file /secret/claim "
                f"--node {name} --directory /data/node; "
                "exec hetertrain vehicle --config /data/node/hetertrain.toml --log-json "
                f"--log-level debug --step-seconds-min 0.5 --labels index={index} --labels of=3"
            )
            script += "" if name in in_cells else " --cell cloud"
            self.namespace.create_pod(name, self.given.hetertrain_image, script, "vehicles")
        self.settle()

    def release(self) -> None:
        wait_for("a trained best version", lambda: self.get(f"/jobs/{JOB}")["best"])
        made = json.loads(self.operate("release", "create", JOB, "--version=best", "--json"))

        def is_in_use() -> bool:
            return self.get(f"/releases/{made['name']}")["vehicles"] == {"in_use": 3}

        wait_for("the release in all vehicles", is_in_use)

    def follow(self) -> int:
        """Read the versions that are new; return the newest one's number."""
        newest = max(
            (each["version"] for each in self.get(f"/jobs/{JOB}/versions")["items"]), default=0
        )
        for number in range(len(self.versions) + 1, newest + 1):
            self.versions.append(Version.of(self.get(f"/jobs/{JOB}/versions/{number}")))
        return len(self.versions)

    def settle(self) -> None:
        """Wait for ready pods, a vehicle in each cell, and a new update of each vehicle."""
        cells = CELLS[: self.values["cells"]["replicas"]]

        def are_ready() -> bool:
            pods = self.namespace.pods()
            if ended := [p["metadata"]["name"] for p in pods if _has_ended(p)]:
                raise TrialError(f"{', '.join(ended)} ended")
            # Two control planes and aggregators, broker, key holder and operator.
            return len(pods) == 7 + len(cells) + len(self.vehicles) and all(map(is_ready, pods))

        def serve() -> bool:
            found = self.get("/cells")["items"]
            return {c["name"] for c in found if c["state"] == "serving" and c["sessions"]} == {
                *cells
            }

        def are_merged(since: int) -> bool:
            self.follow()
            return all(any(v.has(name) for v in self.versions[since:]) for name in self.vehicles)

        wait_for("all pods to be ready", are_ready)
        wait_for("a vehicle in each cell", serve)
        for _ in range(2):  # The first may have been on its way before.
            wait_for("an update of each vehicle", partial(are_merged, self.follow()))

    def measure(self, what: str, disturb: Callable[[], object]) -> None:
        since = self.follow()
        disturb()
        self.settle()
        pause = pause_seconds(self.versions, since)
        longest = max(pause_seconds(self.versions, since, name) for name in self.vehicles)
        self.pauses[what] = pause, longest
        say(f"{what}: versions paused for {pause:.1f} s, a vehicle for {longest:.1f} s at most")

    def pod_of(self, kind: str, job: str = JOB) -> str:
        """Return the pod of a kind whose loss matters most."""
        if kind == "control leader":
            (name,) = wait_for(
                "a leader",
                lambda: [r["name"] for r in self.get("/settings")["replicas"] if r["is_leader"]],
            )
            return str(name.rpartition("-")[0])
        if kind == "aggregator":
            return next(s["name"] for s in self.get("/supervisors")["items"] if job in s["jobs"])
        selector = f"--selector=app.kubernetes.io/component={kind.replace(' ', '-')}"
        return str(self.namespace.pods(selector)[0]["metadata"]["name"])

    def delete(self, kind: str, *, is_forced: bool, job: str = JOB) -> None:
        how = ("--force", "--grace-period=0") if is_forced else (f"--timeout={WAIT_SECONDS}s",)
        self.namespace.kubectl("delete", "pod", self.pod_of(kind, job), *how)

    def upgrade(self) -> None:
        """Replace every pod, and give the console a certificate of another CA."""
        self.operate(
            *("broker", "files", "--authority-directory=/data/other", "--to=/data/tls"),
            f"--broker-hosts={CONSOLE_HOST}",
        )
        files = {f"tls.{kind}": self.read(f"/data/tls/broker.{kind}") for kind in ("crt", "key")}
        self.namespace.create_secret("console", files)
        self.values["control"]["tlsSecret"] = "console"
        self.values["podAnnotations"] = {"upgraded": "true"}
        self.helm("upgrade")

        def are_new() -> bool:
            pods = self.namespace.pods("--selector=app.kubernetes.io/name=hetertrain")
            return all("upgraded" in pod["metadata"]["annotations"] for pod in pods)

        wait_for("new pods only", are_new)
        self.namespace.execute("operator", "python3", "-c", HANDSHAKE, self.host, CONSOLE_HOST)

    def check(self) -> None:
        if self.key_holder() != self.fingerprint:
            raise TrialError("the key holder has another key now")
        gone = self.get(f"/cells/{CELLS[-1]}")
        if (gone["state"], gone["backlog_updates"]) != ("drained", 0):
            raise TrialError(f"the cell that was scaled away did not drain: {gone}")
        settled = set()
        for name in self.vehicles:
            log = self.namespace.kubectl("logs", name)
            own = acknowledged(name, log)
            if "agent_started" not in log or not own:
                raise TrialError(f"the log of {name} is incomplete")
            settled |= own
        self.versions = []  # What was read before a crash must still be there.

        def has_all() -> bool:
            self.follow()
            return not lost_and_repeated(settled, self.versions)[0]

        with suppress(TrialError):
            wait_for("the last updates", has_all)
        lost, repeated = lost_and_repeated(settled, self.versions)
        say(
            f"{len(settled)} acknowledged updates in {len(self.versions)} versions: "
            f"{len(lost)} lost, {len(repeated)} merged twice"
        )
        if lost or repeated:
            raise TrialError(f"lost: {lost}; merged twice: {repeated}")
        if slow := [what for what, (pause, _) in self.pauses.items() if pause > PAUSE_SECONDS_MAX]:
            raise TrialError(
                f"versions paused for more than {PAUSE_SECONDS_MAX} s: {'; '.join(slow)}"
            )

    def train_privately(self) -> None:
        """Run a private job to its end, through kills, and compare it with the ledger."""

        def costs() -> list[dict[str, Any]]:
            versions = self.get(f"/jobs/{PRIVATE_JOB}/versions")["items"]
            return [each["privacy"] for each in versions if each["version"]]

        def ended_plans() -> list[dict[str, Any]]:
            command = ("hetertrain", "key-holder", "ledger", "--json")
            plans = json.loads(self.namespace.execute(self.pod_of("key holder"), *command))["plans"]
            return [plan for plan in plans if plan["state"] == "ended"]

        self.operate("job", "stop", JOB)
        self.operate("job", "create", PRIVATE_JOB, "/secret/private.toml", "--start")
        wait_for("a private version", costs)
        for kind in ("key holder", "aggregator"):
            self.delete(kind, is_forced=True, job=PRIVATE_JOB)
        if (num_before := len(costs())) >= PRIVATE_VERSIONS:
            raise TrialError("the private job was over before the kills")
        wait_for("the last private version", lambda: len(costs()) >= PRIVATE_VERSIONS)
        (plan,), found = wait_for("the end of its plan", ended_plans), costs()
        reports, epsilon = sum(c["batch_size"] for c in found), max(c["epsilon"] for c in found)
        say(
            f"{len(found)} private versions of {reports} reports, at ε = {epsilon:.2f}; "
            f"{num_before} before the kills"
        )
        if plan["reports"] != reports or abs(plan["epsilon_spent"] - epsilon) > 1e-3:
            raise TrialError(f"the key holder's ledger differs: {plan}")

    def steps(self) -> dict[str, Callable[[], object]]:
        disturbances: dict[str, Callable[[], object]] = {"nothing": partial(time.sleep, 10)}
        for kind in ("control leader", "aggregator", "broker", "cell", "key holder"):
            disturbances[f"{kind} deleted"] = partial(self.delete, kind, is_forced=False)
            disturbances[f"{kind} deleted by force"] = partial(self.delete, kind, is_forced=True)
        disturbances["helm upgrade"] = self.upgrade
        disturbances["cells scaled down"] = partial(self.scale_cells, 1)
        first = {"install": self.install, "add cells": self.add_cells, "train": self.train}
        measured = {what: partial(self.measure, what, do) for what, do in disturbances.items()}
        last = {"check": self.check, "private job": self.train_privately}
        return first | {"release": self.release} | measured | last

    def run(self) -> None:
        try:
            for number, (what, step) in enumerate(self.steps().items()):
                say(f"{what} …")
                try:
                    step()
                finally:
                    if self.given.logs is not None:
                        self.namespace.save_logs(self.given.logs / f"{number:02} {what}")
        finally:
            if self.relay is not None:
                self.relay.kill()
                self.relay.wait()
            rows = [f"{what:34}{a:8.1f} s{b:10.1f} s\n" for what, (a, b) in self.pauses.items()]
            sys.stdout.writelines(
                [f"\n{'longest pause':34}  versions   a vehicle\n"] * bool(rows) + rows
            )


def _has_ended(pod: dict[str, Any]) -> bool:
    """Tell whether a pod that is never restarted, such as a vehicle's, has ended."""
    return pod["spec"]["restartPolicy"] == "Never" and pod["status"]["phase"] in (
        "Failed",
        "Succeeded",
    )


def main(words: list[str]) -> int:
    given = parse(words)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        namespace = Namespace(given.kubeconfig, given.context)
        say(f"in the namespace {namespace.name}")
        try:
            Trial(given, namespace).run()
        except TrialError as error:
            say(f"FAILED: {error}\n{namespace.kubectl('get', 'pods')}")
            return 1
        finally:
            if not given.keep:
                say("deleting the namespace, which waits for the last cell's drain …")
                namespace.delete()
    except (TrialError, OSError, subprocess.TimeoutExpired) as error:
        say(f"FAILED: {error}")
        return 1
    say("the chart trains and releases, and loses no acknowledged update with any pod")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
