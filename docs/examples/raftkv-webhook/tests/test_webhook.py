import pytest

from raftkv_core.registry import Registry
from raftkv_testing.service import ServiceContract


class TestWebhook(ServiceContract):
    plugin = Registry.discover().extension("service", "webhook")
    settings = {"url": "unused", "prefix": "app/"}

    @pytest.fixture(autouse=True)
    def _receiver(self, monkeypatch):
        self.posted = []
        monkeypatch.setattr("raftkv_webhook.post", lambda _url, changes: self.posted.extend(changes))

    def arrange(self, store):
        if not store.revision:
            store.put(b"raftkv/positions/webhook", b"0")
        store.put(b"app/colour", b"green")
        self.revision = store.revision

    def has_worked(self, store):
        return any(change.revision == self.revision for change in self.posted)
