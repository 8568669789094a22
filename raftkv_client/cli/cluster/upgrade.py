"""`raftkv finish-upgrade`: upgrades the store's data format, through the management listener of any node."""

from __future__ import annotations

from raftkv_client.cli.confirm_changes import Yes, confirm
from raftkv_client.cli.connection_options import MOVED_URL, TIMEOUT_S, Connect, Json, Timeout, management_command
from raftkv_client.cli.printing import print_result
from raftkv_client.errors import ClientError
from raftkv_client.health.cluster_checks import NEWEST_FORMAT

__all__ = ["finish_upgrade"]


@management_command
def finish_upgrade(
    connect: Connect, *, yes: Yes = False, as_json: Json = False, timeout: Timeout = TIMEOUT_S
) -> None:
    """Raise the store to the newest disk format, and enable the features that require it.

    Run it once, after all members were upgraded; a new cluster does not need it.
    Afterwards, older releases cannot open the store or join the cluster.
    """
    with connect(timeout=timeout, example=f"raftkv finish-upgrade --url {MOVED_URL}") as db:
        confirm("Afterwards you cannot go back to an older release. Finish the upgrade?", yes=yes)
        form = db.ask("POST", "/v1/upgrade", read=lambda answer: int(answer.headers["raftkv-format"]))
    if form < NEWEST_FORMAT:
        raise ClientError(
            f"the node that answered runs an older release, so the store stays at data format {form}; upgrade and "
            "restart every node, then run this again"
        )
    print_result({"finished": True}, "the store has the newest format", as_json=as_json)
