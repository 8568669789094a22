from raftkv_core.registry import Registry
from raftkv_testing.write_check import WriteCheckContract


class TestNoSecrets(WriteCheckContract):
    plugin = Registry.discover().extension("write_check", "no_secrets")
    accepted = [(b"config/tls", b"/etc/app/key.pem")]
    refused = [(b"config/tls", b"BEGIN PRIVATE KEY")]
