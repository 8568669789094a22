"""`raftkv jobs` finds each job's election in its record."""

import json
import pickle

import pytest

from tests.support.commands import said_here


@pytest.mark.parametrize(
    "record",
    [
        b"inf\n" + pickle.dumps({"version": 1, "id": "mail/daily"}, 5),
        json.dumps({"last_run_at": None, "total_run_count": 0, "name": "mail/daily"}),
    ],
    ids=["apscheduler", "celery"],
)
def test_jobs_command_ignores_leaders_of_parent_and_child_folder_elections(db, served, record):
    """Elections that are named like a folder above or below the scheduler's are not shown."""

    def leaders():
        listed = said_here("jobs", "shop/", "--json", f"--url=127.0.0.1:{served.port}")
        return [each["leader"] for each in json.loads(listed.stdout)]

    db.put("shop/jobs/mail/daily", record)
    for election, shown in (("shop", None), ("shop/jobs/mail", None), ("shop/jobs", "me")):
        with db.elect(election, "me", ttl=600):
            assert leaders() == [shown]
