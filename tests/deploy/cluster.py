"""One namespace of a Kubernetes cluster, through kubectl and helm; the standard library only."""

from __future__ import annotations

import json
import secrets
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

WAIT_SECONDS = 420
POLL_SECONDS = 2.0


class TrialError(Exception):
    """Something is not as promised."""


def wait_for[T](what: str, look: Callable[[], T | None]) -> T:
    """Return the first true result of ``look``."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not (found := look()):
        if time.monotonic() > deadline:
            raise TrialError(f"waited {WAIT_SECONDS} s in vain for {what}")
        time.sleep(POLL_SECONDS)
    return found


def _run(command: list[str], given: str = "") -> str:
    done = subprocess.run(
        command, input=given, capture_output=True, text=True, timeout=2 * WAIT_SECONDS, check=False
    )
    if done.returncode:
        raise TrialError(f"{' '.join(command)} failed:\n{done.stdout[-2000:]}{done.stderr[-4000:]}")
    return done.stdout


class Namespace:
    """A new namespace that admits only pods of the Pod Security Standard "restricted"."""

    def __init__(self, kubeconfig: Path, context: str) -> None:
        self.name = f"hetertrain-test-{secrets.token_hex(4)}"
        place = [f"--kubeconfig={kubeconfig}", f"--namespace={self.name}"]
        self.kubectl_command = ["kubectl", *place, f"--context={context}"]
        self._helm_command = ["helm", *place, f"--kube-context={context}"]
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        # `create` refuses one that exists, so `delete` never meets somebody else's.
        self.create("Namespace", self.name, metadata={"name": self.name, "labels": labels})

    def kubectl(self, *arguments: str, given: str = "") -> str:
        return _run([*self.kubectl_command, *arguments], given)

    def helm(self, *arguments: str, given: str = "") -> str:
        return _run([*self._helm_command, *arguments], given)

    def create(self, kind: str, name: str, **fields: object) -> None:
        made = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}} | fields
        self.kubectl("create", "--filename=-", given=json.dumps(made))

    def create_secret(self, name: str, files: dict[str, str]) -> None:
        self.create("Secret", name, stringData=files)

    def create_pod(self, name: str, image: str, script: str, secret: str) -> None:
        """Run a shell script once, with a Secret in /secret and an empty /data."""
        container = {
            "name": "main",
            "image": image,
            "imagePullPolicy": "IfNotPresent",
            "command": ["sh", "-ec", script],
            # Without a request, a busy machine starves it, which would be measured as a pause.
            "resources": {"requests": {"cpu": "100m"}},
            "securityContext": {
                "allowPrivilegeEscalation": False,
                "capabilities": {"drop": ["ALL"]},
            },
            "volumeMounts": [{"name": n, "mountPath": f"/{n}"} for n in ("data", "secret")],
        }
        specification = {
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 1,
            "enableServiceLinks": False,
            "automountServiceAccountToken": False,
            "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [container],
            "volumes": [
                {"name": "data", "emptyDir": {}},
                {"name": "secret", "secret": {"secretName": secret}},
            ],
        }
        self.create("Pod", name, spec=specification)

    def pods(self, *selection: str) -> list[dict[str, Any]]:
        return list(json.loads(self.kubectl("get", "pods", "--output=json", *selection))["items"])

    def execute(self, pod: str, *command: str, given: str = "") -> str:
        return self.kubectl("exec", "--stdin", pod, "--", *command, given=given)

    def save_logs(self, folder: Path) -> None:
        """Write what the namespace's pods and events say now."""
        folder.mkdir(parents=True, exist_ok=True)
        asked = {"pods": ["get", "pods"], "events": ["get", "events", "--sort-by=lastTimestamp"]}
        for pod in self.pods():
            name = pod["metadata"]["name"]
            for status in pod["status"].get("containerStatuses", ()):
                logs = ["logs", name, status["name"]]
                asked[f"{name}.{status['name']}"] = logs
                if status["restartCount"]:
                    asked[f"{name}.{status['name']}.previous"] = [*logs, "--previous"]
        for name, arguments in asked.items():
            try:
                text = self.kubectl(*arguments)
            except TrialError as error:  # The container has not started.
                text = str(error)
            (folder / f"{name}.log").write_text(text)

    def delete(self) -> None:
        self.kubectl("delete", "namespace", self.name, f"--timeout={WAIT_SECONDS}s")


def is_ready(pod: dict[str, Any]) -> bool:
    conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", ())}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]
