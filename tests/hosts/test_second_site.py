"""Observers on real hosts. The year in the life has the same steps, with all features on."""

from __future__ import annotations

from tests.hosts.lab import MARKS, PATIENT, THREE, Lab
from tests.hosts.sites import come_back, lose_the_first_site

pytestmark = MARKS


def test_failover_to_a_second_site_and_back_loses_no_replicated_write(lab: Lab) -> None:
    """No write is lost that the observers had."""
    lab.hosts("up 1 2 3")
    lab.run(f"raftkv init mycluster --hosts {THREE}; cat >>mycluster/raftkv.toml", PATIENT)
    lab.deploy("--wheel dist")
    lose_the_first_site(lab)
    come_back(lab)
