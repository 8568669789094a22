"""The commands of the chart's Jobs. They are no public interface: chart and image come from one release.

python -m raftkv_ops.chart secrets NAME [--credentials] [--tls] [--host HOST]...
python -m raftkv_ops.chart rollout NAME --job JOB --replicas N [--begin]
"""

from __future__ import annotations

import argparse
import sys
from contextlib import redirect_stderr
from pathlib import Path

from raftkv_core.config import load_config
from raftkv_core.errors import RaftkvError
from raftkv_core.registry import Registry
from raftkv_ops.bootstrap.command import describe_backups
from raftkv_ops.chart.kubernetes_client import OwnNamespace
from raftkv_ops.chart.pods import StatefulSet
from raftkv_ops.chart.rollout import roll_out
from raftkv_ops.chart.secrets import Secrets
from raftkv_ops.init.cluster_directory import CONFIGURATION
from raftkv_ops.init.toml_editing import ETC
from raftkv_server.cli.config import check
from raftkv_server.cli.errors import report


def _make_secrets(given: argparse.Namespace) -> None:
    secrets = Secrets(OwnNamespace(), given.name)
    if given.credentials:
        secrets.make_credentials()
    if given.tls:
        secrets.make_certificate(given.host)


def _roll_out(given: argparse.Namespace) -> None:
    """Validate the configuration, then roll out.

    The Job's pod has the same image and files as the new pods, so a mistake in them is caught before any node stops.
    """
    path = Path(ETC, CONFIGURATION)
    check(path)
    config = load_config(path, registry=Registry.discover()).config

    def find_objection() -> str:
        return describe_backups(config) if given.begin else "the value `begin` is false"

    roll_out(StatefulSet(OwnNamespace(), given.name, given.job), given.replicas, find_objection)


def main() -> int:
    parser = argparse.ArgumentParser()
    commands = parser.add_subparsers(required=True)
    secrets = commands.add_parser("secrets")
    rollout = commands.add_parser("rollout")
    for command, action in ((secrets, _make_secrets), (rollout, _roll_out)):
        command.add_argument("name")
        command.set_defaults(action=action)

    secrets.add_argument("--credentials", action="store_true")
    secrets.add_argument("--tls", action="store_true")
    secrets.add_argument("--host", action="append", default=[])
    rollout.add_argument("--job", required=True)
    rollout.add_argument("--replicas", type=int, required=True)
    rollout.add_argument("--begin", action="store_true")
    given = parser.parse_args()
    try:
        given.action(given)
    except RaftkvError as error:
        # Kubernetes merges stdout and stderr out of order, and this must be the last line
        with redirect_stderr(sys.stdout):
            return report(error)

    return 0


if __name__ == "__main__":
    sys.exit(main())
