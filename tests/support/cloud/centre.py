"""A control plane with shards that check in by hand."""

from __future__ import annotations

from typing import Any

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from hetertrain_cloud.control.upkeep.shard_list import ShardWatch
from hetertrain_core.identity.check_in import SIGNED_PREFIX, CheckIn
from hetertrain_core.identity.security import load_or_make_key
from tests.support.cloud.control import JOB, Bench

API = "/api/v1"


class Centre:
    """A control plane, its operator, and a claim for cells."""

    def __init__(self, bench: Bench, *hosts: str) -> None:
        self.bench, self.admin, self.watch = bench, bench.client(), ShardWatch(bench.plane)
        wanted = list(hosts or ["{node}.cells"])
        self.claim = bench.claim(self.admin, role="edge", uses=9, cell_hosts=wanted)

    def enrol(self, name: str, key: str | None = None) -> Any:
        body = {"claim": self.claim, "request": self.bench.request(name, key)}
        return self.admin.post(f"{API}/enrolments", json=body)

    def check_in(self, name: str, key: str | None = None, **said: Any) -> Any:
        usual = {"at": int(self.bench.clock.now().timestamp()), "boot": "1", "state": "serving"}
        usual |= {"host": f"{name}.cells", "port": 8883, "gateways": [], "rights_digest": ""}
        text = CheckIn(**usual | {"name": name, "broker_certificate": ""} | said).model_dump_json()
        secret = load_or_make_key(self.bench.directory / "keys" / f"{key or name}.key")
        signature = secret.sign(SIGNED_PREFIX + text.encode(), ec.ECDSA(hashes.SHA256()))
        body = {"check_in": text, "signature": signature.hex()}
        return self.bench.client(None).post(f"{API}/cell-check-ins", json=body)

    def join(self, *names: str) -> None:
        for name in names:
            assert self.enrol(name).is_success
            assert self.check_in(name).is_success

    def listed(self) -> dict[str, bool]:
        """Return whether each cell of the list is draining."""
        cells = self.watch.poll()
        return {cell.name: cell.is_draining for cell in cells.cells} if cells else {}

    def node(self, name: str) -> dict[str, Any]:
        return dict(self.admin.get(f"{API}/nodes/{name}").json())

    def start_job(self, **options: Any) -> None:
        body = JOB | {"specification": JOB["specification"] | options}
        assert self.admin.post(f"{API}/jobs", json=body).is_success
        assert self.admin.post(f"{API}/jobs/fleet/start").is_success
