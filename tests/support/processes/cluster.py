"""Control plane and supervisors without a shared disk, in one process, on a bucket in memory."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from sqlalchemy import select

from hetertrain_cloud.aggregator.driver import JobDriver
from hetertrain_cloud.cluster import outbox
from hetertrain_cloud.cluster.lease import Lease, take_lease
from hetertrain_cloud.cluster.member import ClusterMember
from hetertrain_cloud.cluster.publisher import Publisher
from hetertrain_cloud.control.bucket.cache import ObjectCache
from hetertrain_cloud.control.bucket.objects import Objects
from hetertrain_cloud.control.bucket.opening import check_store
from hetertrain_cloud.control.db.tables import Job
from hetertrain_core.base.errors import StoreError
from tests.support.cloud.control import TASK, Bench
from tests.support.cloud.jobs.job_driver import make_versions, start
from tests.support.waiting import WAIT_SECONDS


@dataclass
class MemoryBucket:
    url: str = "s3://memory"
    objects: dict[str, bytes] = field(default_factory=dict)
    puts_left: float = float("inf")
    """Then it is away, for every call."""

    def _reach(self) -> dict[str, bytes]:
        if self.puts_left <= 0:
            raise StoreError("the bucket is away")
        return self.objects

    def put(self, key: str, file: IO[bytes]) -> None:
        assert key not in self._reach()
        file.seek(0)
        self.objects[key] = file.read()
        self.puts_left -= 1

    def get(self, key: str, file: IO[bytes]) -> bool:
        file.write(self._reach().get(key, b""))
        return key in self.objects

    def has(self, key: str) -> bool:
        return key in self._reach()

    def delete(self, key: str) -> None:
        self._reach().pop(key, None)


@dataclass
class Aggregating:
    """A job's driver, with the lease."""

    driver: JobDriver
    lease: Lease
    publisher: Publisher

    def train(self, num_versions: int) -> None:
        make_versions(self.driver, num_versions)
        self.lease.confirm(version=self.driver.machine.checkpoint.version)
        self.publisher.publish_history()
        self.publisher.publish_models()


class Cluster:
    def __init__(self, bench: Bench, bucket: MemoryBucket | None = None) -> None:
        self.bench, self.database, self.client = bench, bench.plane.database, bench.client()
        self.bucket = bucket or MemoryBucket()
        cache = ObjectCache(bench.directory / "cache", 1 << 20)
        self.objects = bench.plane.objects = Objects(
            self.database, self.bucket, cache, bench.clock.now
        )
        check_store(self.database, is_shared=True)
        self.members: dict[str, ClusterMember] = {}

    def join(self, *names: str) -> None:
        for name in names:
            self.members[name] = ClusterMember(self.objects, name, self.bench.directory / name)
            self.members[name].look([])

    def folder(self, supervisor: str, job: str = "fleet") -> Path:
        return self.bench.directory / supervisor / job

    def create(self, name: str = "fleet") -> None:
        self.post("jobs", name=name, specification={"task": TASK})
        self.post(f"jobs/{name}/start")

    def supervise(self) -> dict[str, tuple[str, str] | None]:
        """Let all supervisors do their background tasks; return what holds each job then."""
        held = {}
        for _ in range(4):
            for member in self.members.values():
                with self.database.read() as transaction:
                    jobs = list(transaction.scalars(select(Job).order_by(Job.name)))
                for job in member.look(jobs):
                    held[job.name] = member.hold(job, lambda: None)
                for work in member._background.values():
                    if work.thread is not None:
                        work.thread.join(WAIT_SECONDS)
                        work.retry_at = 0.0
        return held

    def aggregate(self, supervisor: str) -> Aggregating:
        folder = self.folder(supervisor)
        lease = take_lease(self.database, "fleet", folder)
        driver = start(folder, run_id="000000010000")
        driver.store.write(outbox.install)
        driver.start(0.0)
        return Aggregating(driver, lease, Publisher(lease, self.objects, folder))

    def get(self, path: str) -> Any:
        answer = self.client.get(f"/api/v1/{path}")
        assert answer.is_success, answer.text
        return answer.json()

    def post(self, path: str, **body: Any) -> Any:
        answer = self.client.post(f"/api/v1/{path}", json=body)
        assert answer.is_success, answer.text
        return answer.json()

    def alerts(self) -> set[str]:
        return {alert["code"] for alert in self.get("alerts")["items"]}
