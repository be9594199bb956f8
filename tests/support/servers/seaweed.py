"""An S3 server of our own: SeaweedFS on loopback, with explicit keys."""

from __future__ import annotations

import json
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from tests.support.programs import from_conda_forge
from tests.support.servers.ports import reserve_port
from tests.support.waiting import WAIT_SECONDS, wait_until

ACCESS_KEY, SECRET_KEY, BUCKET = "test-access-key", "test-secret-key-0123456789", "models"


class Seaweed:
    """One server with one bucket. Set ``AWS_EC2_METADATA_DISABLED`` before starting it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        (directory / "data").mkdir(parents=True)
        (directory / "access-key").write_text(f"{ACCESS_KEY}\n")
        (directory / "secret-key").write_text(f"{SECRET_KEY}\n")
        keys = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
        identity = {"name": "test", "credentials": keys, "actions": ["Admin", "Read", "Write"]}
        (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        ports = {
            f"{part}.port{kind}": reserve_port()
            for part in ("master", "volume", "filer", "s3")
            for kind in ("", ".grpc")
        }
        self.endpoint = f"http://127.0.0.1:{ports['s3.port']}"
        with (directory / "log").open("wb") as log:
            self.process = subprocess.Popen(
                [
                    *(from_conda_forge("seaweedfs") / "weed", "server", "-dir=data", "-s3"),
                    *("-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3.ip.bind=127.0.0.1"),
                    *("-master.telemetry=false", "-s3.port.iceberg=0", "-s3.config=s3.json"),
                    *("-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"),
                    *("-master.volumeSizeLimitMB=64", "-volume.max=100", "-volume.minFreeSpace=0"),
                    "-master.electionTimeout=1s",
                    *(f"-{name}={port}" for name, port in ports.items()),
                ],
                cwd=directory,
                stdout=log,
                stderr=log,
            )
        self.client = boto3.session.Session(ACCESS_KEY, SECRET_KEY).client(
            "s3",
            endpoint_url=self.endpoint,
            region_name="us-east-1",
            config=Config(retries={"total_max_attempts": 1}, defaults_mode="standard"),
        )

    def wait(self) -> None:
        """Return once it takes objects."""

        def takes() -> bool:
            assert self.process.poll() is None, (self.directory / "log").read_text()[-2000:]
            with suppress(BotoCoreError, ClientError):
                self.client.create_bucket(Bucket=BUCKET)
            with suppress(BotoCoreError, ClientError):
                return bool(self.client.put_object(Bucket=BUCKET, Key="ready", Body=b"x" * 4096))
            return False

        wait_until(takes, "SeaweedFS")

    def settings(self, prefix: str) -> dict[str, Any]:
        """Return the settings of a store in the bucket."""
        return {
            "store_url": f"s3://{BUCKET}/{prefix}",
            "store_endpoint": self.endpoint,
            "store_access_key_file": str(self.directory / "access-key"),
            "store_secret_key_file": str(self.directory / "secret-key"),
        }

    def keys(self, prefix: str) -> set[str]:
        """Return the keys below a prefix, without it."""
        pages = self.client.get_paginator("list_objects_v2").paginate(
            Bucket=BUCKET, Prefix=f"{prefix}/"
        )
        found = (each["Key"] for page in pages for each in page.get("Contents", ()))
        return {key.removeprefix(f"{prefix}/") for key in found if not key.endswith("/")}

    def close(self) -> None:
        """End the server."""
        self.process.kill()
        self.process.wait(WAIT_SECONDS)
