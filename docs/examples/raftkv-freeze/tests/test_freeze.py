from raftkv_core.registry import Registry
from raftkv_testing.write_check import WriteCheckContract


class TestFreeze(WriteCheckContract):
    plugin = Registry.discover().extension("write_check", "freeze")
    rules = {b"prod/": b"the sale is on"}
    accepted = [(b"test/price", b"9")]
    refused = [(b"prod/price", b"9")]
    refused_deletes = [b"prod/price"]
