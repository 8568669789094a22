from raftkv_core import WriteCheckPlugin
from raftkv_testing.write_check import WriteCheckContract


class TestPorts(WriteCheckContract):
    plugin = WriteCheckPlugin("ports", load="ports:Ports")
    accepted = [(b"ports/web", b"443")]
    refused = [(b"ports/web", b"https")]
