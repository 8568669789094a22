"""A bucket with versioning and Object Lock at conda-forge's MinIO, on loopback and with static credentials."""

from __future__ import annotations

import json
import os
import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

import pytest
from raftkv_backup.catalog import Catalog
from raftkv_backup.target import Target

from plugins.backup.tests.rig import EPOCH, Rig, write_credentials
from raftkv_testing.deployment import wait_for
from raftkv_testing.ports import free_ports
from tests.support.conda import conda_programs
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.needs("conda")]

PAGE = Path(__file__).parents[3] / "docs/run/backups.md"
ADDRESS, USER, PASSWORD = "s3://bucket/prod", "tester", "not-a-secret"
PACKAGES = ("minio-server", "rclone")


@pytest.fixture
def port(tmp_path: Path) -> Iterator[int]:
    """The bucket has the manual's lifecycle rule."""
    import boto3
    from botocore.exceptions import BotoCoreError, ClientError

    [port] = free_ports(1)
    environ = {"MINIO_ROOT_USER": USER, "MINIO_ROOT_PASSWORD": PASSWORD, "HOME": str(tmp_path)}
    environ |= {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
    command = [conda_programs(*PACKAGES) / "minio", "server", "--quiet", f"--address=127.0.0.1:{port}", "minio"]
    s3 = boto3.Session(USER, PASSWORD, region_name="us-east-1").client("s3", endpoint_url=f"http://127.0.0.1:{port}")

    def is_ready() -> bool:
        with suppress(BotoCoreError, ClientError):
            return bool(s3.list_buckets())
        return False

    with closing(s3), subprocess.Popen(command, cwd=tmp_path, env=environ) as server:
        try:
            wait_for(is_ready, "MinIO")
            s3.create_bucket(Bucket="bucket", ObjectLockEnabledForBucket=True)
            lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
            s3.put_object_lock_configuration(Bucket="bucket", ObjectLockConfiguration=lock)
            [rule] = re.findall(r"(?s)```json\n(.*?)```", PAGE.read_text())
            s3.put_bucket_lifecycle_configuration(Bucket="bucket", LifecycleConfiguration=json.loads(rule))
            yield port
        finally:
            server.kill()


def test_deleted_backups_are_recoverable_from_object_versions(port: int, play: Any, tmp_path: Path) -> None:
    """After all objects were deleted, the manual's command brings them back."""
    credentials = write_credentials(tmp_path, port, AWS_ACCESS_KEY_ID=USER, AWS_SECRET_ACCESS_KEY=PASSWORD)
    target, options = Target(ADDRESS, credentials), ("--target", ADDRESS, "--credentials-file", str(credentials))

    async def scenario(rig: Rig) -> None:
        rig.store.set_up(**{f"key{number}": os.urandom(1 << 20) for number in range(9)})
        async with rig.service(target=ADDRESS, credentials_file=str(credentials), keep="monthly for a year"):
            for _each in range(3):
                await rig.full()
            rig.store.put(b"last", b"")
            await until(lambda: rig.figure("saved_revision") == rig.store.revision)
            await until(lambda: sum(cut.is_full for cut in Catalog.read(target, EPOCH).cuts) == 2)
            assert rig.figure("failures_total") == 0

    rig, before_s = play(scenario), int(time.time()) + 1
    assert rig.verify(*options)["keys"] == 10
    wait_for(lambda: time.time() > before_s + 1, "the next second")
    target.delete([*target.sizes(EPOCH)])
    assert "has no backups" in rig.command("backups", "list", *options)[1]

    [line] = re.findall(r"\$ (rclone .*)", PAGE.read_text())
    line = line.replace("2030-01-31T14:00:00Z", datetime.fromtimestamp(before_s, timezone.utc).isoformat())
    remote = {"TYPE": "s3", "PROVIDER": "Minio", "ENDPOINT": f"http://127.0.0.1:{port}"}
    remote |= {"ACCESS_KEY_ID": USER, "SECRET_ACCESS_KEY": PASSWORD}
    environ = {f"RCLONE_CONFIG_REMOTE_{name}": value for name, value in remote.items()}
    environ |= {"PATH": str(conda_programs(*PACKAGES)), "HOME": str(tmp_path)}
    subprocess.run(line.split(), cwd=tmp_path, env=environ, check=True)
    assert rig.verify("--target", str(tmp_path / "rescued"))["keys"] == 10
