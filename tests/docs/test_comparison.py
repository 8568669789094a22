"""In docs/use/comparison.md, each claim about RaftKV names an existing test, and each about others has a source."""

from __future__ import annotations

import re

from tools.docs.check import ROOT

PAGE = (ROOT / "docs/use/comparison.md").read_text("utf-8")
ROWS = [line.strip("| ").split(" | ") for line in re.findall(r"^\| \w.*", PAGE, re.MULTILINE)]
CLAIMS = {cells[0]: cells[1:] for cells in ROWS}
TESTS = {
    "a read sees": [
        "tests/simulation/test_seeds.py::test_invariants_hold_under_simulated_faults",
        "tests/robustness/test_cluster.py::test_cluster_survives_networks_with_partitions_and_packet_loss",
    ],
    "an acknowledged write survives": [
        "tests/robustness/test_power_loss.py::test_acknowledged_writes_survive_power_loss_during_writes"
    ],
    "after a failed write you know": [
        "tests/server/node/writes/test_proposer.py::test_engine_refusal_is_reported_as_not_applied",
        "tests/client/test_client.py::test_write_retried_after_an_unknown_outcome_is_applied_once",
    ],
    "leases": ["tests/server/node/writes/test_ticker.py::test_no_lease_expires_early"],
    "locks with fencing": [
        "tests/simulation/test_seeds.py::test_lock_lease_and_counter_guarantees_hold_under_faults",
        "tests/client/test_sharing.py::test_six_processes_share_a_lock",
    ],
    "transactions": ["tests/server/fsm/test_undo.py::test_refused_commands_change_no_state"],
    "watches": [
        "tests/server/node/test_runtime.py::test_watch_delivers_every_change_in_order",
        "tests/client/test_watch.py::test_watch_reports_the_net_effect_of_compacted_changes",
    ],
    "history": ["tests/server/node/test_runtime.py::test_older_revisions_can_be_read"],
    "sizes": ["tests/integration/test_bad_input.py::test_key_and_value_size_limits_are_exact"],
    "from Python": [
        "tests/client/test_aio.py::test_sync_and_async_clients_have_the_same_api",
        "tests/client/test_failover.py::test_client_calls_survive_a_leader_election",
    ],
    "etcd's protocol": [
        "tests/etcd/test_same_answers.py::test_random_requests_get_the_same_responses_as_from_etcd",
        "tests/etcd/test_etcdctl.py::test_etcdctl_and_the_http_api_share_the_same_keys",
    ],
    "replaceable parts": [
        "tests/packaging/test_outside_plugin.py::test_example_storage_keeps_writes_through_kills",
        "tests/integration/test_mixed_storage.py::test_members_with_different_storage_engines_agree_after_kills",
    ],
    "licence": ["tests/packaging/test_wheels.py::test_wheels_carry_the_licence"],
}
"""Some of the tests behind each row of the comparison."""


def test_each_raftkv_claim_cites_existing_tests() -> None:
    """Renaming a test requires updating its claim."""
    assert list(CLAIMS) == list(TESTS)
    for claim, tests in TESTS.items():
        assert tests, claim
        for path, name in (test.split("::") for test in tests):
            assert f"\ndef {name}(" in (ROOT / path).read_text("utf-8"), f"{path}::{name}"


def test_each_claim_about_other_stores_cites_a_source() -> None:
    """Each claim cites a source, or says that there is none to cite."""
    for claim, (_ours, *theirs) in CLAIMS.items():
        assert len(theirs) == 4
        assert all("](https://" in cell or cell == "—" for cell in theirs), claim
