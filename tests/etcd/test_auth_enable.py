"""`auth enable` and the check of a move judge the options of real nodes."""

import re
from contextlib import closing

import pytest
from raftkv_transport_etcd.migration.credentials import Credentials
from raftkv_transport_etcd.migration.etcd_client import Server
from raftkv_transport_etcd.migration.preflight import check_logins

from raftkv_testing.waiting import wait_for
from tests.etcd.gateway import Gateway
from tests.support.cluster import three_nodes
from tests.support.options import both_transports, set_options

pytestmark = pytest.mark.long

TOKEN = "the-token-of-the-admin"


def test_auth_enable_is_refused_while_any_member_allows_anonymous_access(tmp_path):
    """A token file protects that member as well as `access` does; loopback does not."""
    (tmp_path / "token").write_text(TOKEN)
    options = both_transports(access="names", token_file=tmp_path / "token")
    with three_nodes(tmp_path, options=options, headers={"Authorization": TOKEN}) as (asked, _, other):

        def enable():
            with closing(Gateway(asked.url)) as gateway:
                return gateway.post("/v3/auth/enable", {}, TOKEN)[1].get("message", "")

        def check_move():
            with closing(Server("RaftKV", asked.url, Credentials(token=TOKEN))) as raftkv:
                return "".join(check_logins(raftkv, has_auth=True))

        def restart_without(option):
            other.stop()
            set_options(other, both_transports(**{option: None}))
            other.start()

        assert not enable()
        assert not check_move()
        restart_without("access")
        assert not enable()
        restart_without("token_file")
        assert "transport.http of node3, transport.etcd of node3" in wait_for(enable, "the refusal")
        assert "transport.etcd of node3" in wait_for(check_move, "the difference")


def test_migration_check_warns_of_an_unreachable_member(tmp_path, capsys):
    """It gets a warning, which does not stop the move."""
    (tmp_path / "token").write_text(TOKEN)
    options = both_transports(access="names", token_file=tmp_path / "token")
    with (
        three_nodes(tmp_path, options=options, headers={"Authorization": TOKEN}) as (asked, _, other),
        closing(Server("RaftKV", asked.url, Credentials(token=TOKEN))) as raftkv,
    ):

        def named_members():
            assert not [*check_logins(raftkv, has_auth=True)]
            return re.findall(r"warning: RaftKV's member (\w+) does not answer", capsys.readouterr().out)

        wait_for(lambda: not named_members(), "a check without a warning")
        other.stop()
        wait_for(lambda: named_members() == ["node3"], "the warning")
