"""The cases in which a move lets RaftKV take writes, waits, or refuses."""

import pytest
from raftkv_transport_etcd.migration.cutover_decision import Activity, Verdict, decide_cut


@pytest.mark.parametrize(
    ("activity", "at_first", "later"),
    [
        (Activity(), Verdict.QUIET, Verdict.QUIET),
        (Activity(last_write=9), Verdict.SETTLING, Verdict.STILL_WRITTEN),
        (Activity(renewed_leases="7"), Verdict.SETTLING, Verdict.STILL_RENEWED),
        (Activity(open_streams="1 at a"), Verdict.SETTLING, Verdict.STILL_WATCHED),
        (Activity(0, "7", "1 at a"), Verdict.SETTLING, Verdict.STILL_RENEWED),
        (Activity(9, "7", "1 at a"), Verdict.SETTLING, Verdict.STILL_WRITTEN),
    ],
)
def test_migration_cutover_is_refused_while_etcd_has_active_clients(activity, at_first, later):
    """The refusal that can be overridden is given only if streams are the only sign."""
    assert decide_cut(activity, has_settled=False) is at_first
    assert decide_cut(activity, has_settled=True) is later
