from raftkv_backlog import BACKLOG

from raftkv_testing.service import ServiceContract


class TestBacklog(ServiceContract):
    plugin = BACKLOG
    settings = {"jobs_max": 1}

    def arrange(self, store):
        store.put(b"jobs/a", b"")
        store.put(b"jobs/b", b"")

    def has_worked(self, store):
        return store.metrics.get("backlog") == {"jobs": 2} and bool(store.findings.get("backlog"))
