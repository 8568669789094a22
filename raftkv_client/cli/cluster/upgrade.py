"""`raftkv finish-upgrade`: raises the store's format, through the management listener of any node."""

from __future__ import annotations

from raftkv_client.cli.asking import MOVED_URL, TIMEOUT_S, Connect, Json, Timeout, management_command
from raftkv_client.cli.difference import Yes, confirm
from raftkv_client.cli.printing import print_result
from raftkv_client.errors import ClientError

__all__ = ["finish_upgrade"]


@management_command
def finish_upgrade(
    connect: Connect, *, yes: Yes = False, as_json: Json = False, timeout: Timeout = TIMEOUT_S
) -> None:
    """Raise the store to the newest disk format, and turn on what needs it.

    Run it once, after all members were upgraded; a new cluster does not need it.
    Afterwards, older releases cannot open the store or join the cluster.
    """
    with connect(timeout=timeout, example=f"raftkv finish-upgrade --url {MOVED_URL}") as db:
        confirm("Afterwards you cannot go back to an older release. Finish the upgrade?", yes=yes)
        is_finished = db.ask("POST", "/v1/upgrade", read=lambda answer: "raftkv-format" in answer.headers)
    if not is_finished:
        raise ClientError(
            "the node that answered runs release 0.1.3, so the store has only format 5; upgrade and restart every "
            "node, then run this again"
        )
    print_result({"finished": True}, "the store has the newest format", as_json=as_json)
