from raftkv_core.registry import Registry
from raftkv_testing.write_check import WriteCheckContract


class TestFreeze(WriteCheckContract):
    plugin = Registry.discover().extension("write_check", "freeze")
    rules = {b"shop.example/": b"the sale is on"}
    accepted = [(b"test.example/price", b"9")]
    refused = [(b"shop.example/price", b"9")]
    refused_deletes = [b"shop.example/price"]
