"""A cluster's certificate authority, and the certificates that it signs.

    authority = Authority.create("mycluster", new_key())
    chain = authority.issue("node1", ["kv1.example.org"], new_key())

Certificates and keys go in and out as PEM.
"""

from __future__ import annotations

import ssl
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftkv_core.errors import ConfigError
from raftkv_ops.init.host_names import ip_of

__all__ = ["Authority", "new_key"]

NODE_LIFETIME: Final = timedelta(days=365)
AUTHORITY_LIFETIME: Final = timedelta(days=3650)
_BACKDATED: Final = timedelta(days=1)
"""How far certificates are backdated, so that a host with a slow clock accepts them."""
_PEM: Final = serialization.Encoding.PEM

Key = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey


def new_key() -> bytes:
    """Generate a key on the curve P-256, which every TLS library and browser accepts."""
    key = ec.generate_private_key(ec.SECP256R1())
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


@dataclass(frozen=True)
class Authority:
    """A certificate authority: a signing key, and a chain from its own certificate to the root."""

    chain: Sequence[x509.Certificate]
    key: Key

    @classmethod
    def create(cls, cluster_name: str, key_pem: bytes) -> Authority:
        """Create a self-signed root CA."""
        name = x509.Name(
            [
                x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster_name),
                x509.NameAttribute(NameOID.COMMON_NAME, "RaftKV authority"),
            ]
        )
        return cls._root(name, _parse_key(key_pem, "the CA's key", None))

    @property
    def is_known_to_go(self) -> bool:
        """Whether Go's TLS library supports the key types of all certificates in this CA's chain.

        Go supports fewer key types than OpenSSL.
        """
        return all(_is_known_to_go(certificate.public_key()) for certificate in self.chain)

    def extended(self) -> Authority:
        """Return the root CA with a later expiry.

        Subject and key are unchanged, so both roots verify the same certificates.
        """
        return self._root(self.chain[0].subject, self.key)

    @classmethod
    def _root(cls, name: x509.Name, key: Key) -> Authority:
        builder = _builder(name, name, key, _now() + AUTHORITY_LIFETIME)
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        return cls([_sign(builder.add_extension(_usage(signs_certificates=True), critical=True), key)], key)

    @classmethod
    def load(cls, chain_file: Path, key_file: Path, passphrase: Callable[[], bytes]) -> Authority:
        """Load a certificate authority; `passphrase` is called if its key is encrypted.

        Raises ConfigError with the cause.
        """
        remedy = "; pass the CA's key with --ca-key"
        return cls.parse(
            _read(chain_file), _read(key_file), str(chain_file), str(key_file), passphrase=passphrase, remedy=remedy
        )

    @classmethod
    def parse(
        cls,
        chain_pem: bytes,
        key_pem: bytes,
        chain_file: str,
        key_file: str,
        *,
        passphrase: Callable[[], bytes] | None = None,
        remedy: str = "",
    ) -> Authority:
        """Parse a certificate authority: its key, and the PEM chain from its own certificate up to a root.

        `chain_file`, `key_file` and the `remedy` for a wrong key are used only in the messages of ConfigError.
        """
        try:
            chain = x509.load_pem_x509_certificates(chain_pem)
        except ValueError:
            raise ConfigError(f"{chain_file} holds no certificate in PEM format") from None

        key = _parse_key(key_pem, key_file, passphrase, remedy)
        if key.public_key() != chain[0].public_key():
            raise ConfigError(f"{key_file} is not the key of the first certificate in {chain_file}{remedy}")

        for length, certificate in enumerate(chain, 1):
            is_root = certificate.issuer == certificate.subject
            if is_root:
                return cls(chain[:length], key)

        raise ConfigError(
            f"{chain_file} has no root CA; append the certificate of {chain[-1].issuer.rfc4514_string()!r}"
        )

    @property
    def root(self) -> bytes:
        """The root CA certificate in PEM format, which nodes and clients trust."""
        return self.chain[-1].public_bytes(_PEM)

    @property
    def expires(self) -> datetime:
        return min(certificate.not_valid_after_utc for certificate in self.chain)

    @property
    def ends_soon(self) -> bool:
        """Whether the CA expires before a new node certificate normally would."""
        return self.expires < _now() + NODE_LIFETIME

    @property
    def issues_until(self) -> datetime:
        """The expiry time of a certificate issued now."""
        return min(_now() + NODE_LIFETIME, self.expires)

    def updated_in(self, trusted: bytes) -> bytes | None:
        """Return the `trusted` PEM bundle with this CA's root replacing its earlier versions; None if the bundle
        lacks this CA.
        """
        own = self.chain[-1]
        roots = x509.load_pem_x509_certificates(trusted)
        updated = [
            own if (each.subject, each.public_key()) == (own.subject, own.public_key()) else each for each in roots
        ]
        return b"".join(each.public_bytes(_PEM) for each in updated) if own in updated else None

    def issue(self, common_name: str, hosts: Sequence[str], key_pem: bytes) -> bytes:
        """Sign a certificate for servers and clients, as a member is both, and return it with the intermediate
        certificates. Raises ConfigError if a strict peer would refuse it."""
        if self.expires <= _now():
            raise ConfigError(f"the CA certificate expired on {self.expires:%Y-%m-%d}; renew it first")

        key = _parse_key(key_pem, f"the key of {common_name}", None)
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
        purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        builder = (
            _builder(subject, self.chain[0].subject, key, self.issues_until)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(_alternative_names(hosts), critical=False)
            .add_extension(self._key_identifier(), critical=False)
        )
        certificate = _sign(builder, self.key)
        chain = b"".join(each.public_bytes(_PEM) for each in (certificate, *self.chain[:-1]))

        try:
            _try_handshake(chain + key_pem, self.root)
        except ssl.SSLError as error:
            raise ConfigError(
                f"peers would refuse a certificate of this CA for {hosts[0]}: "
                f"{getattr(error, 'verify_message', error)}. A CA needs the extensions basicConstraints "
                "(critical, CA:TRUE), keyUsage (keyCertSign) and subjectKeyIdentifier, and must permit the host"
            ) from error

        return chain

    def is_fresh(self, chain_pem: bytes, hosts: Sequence[str], age_max: timedelta) -> bool:
        """Return whether a certificate was issued by this CA, for exactly these hosts, less than `age_max` ago."""
        certificate = x509.load_pem_x509_certificate(chain_pem)
        found = {each.value for each in certificate.extensions}
        due = certificate.not_valid_after_utc - NODE_LIFETIME + age_max
        return {self._key_identifier(), _alternative_names(hosts)} <= found and _now() < due

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        """Return the authority key identifier, copied from the CA's certificate if possible, because tools derive
        it differently.
        """
        with suppress(x509.ExtensionNotFound):
            own = self.chain[0].extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
            return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())


def _alternative_names(hosts: Sequence[str]) -> x509.SubjectAlternativeName:
    names: list[x509.GeneralName] = []
    for host in hosts:
        ip = ip_of(host)
        names.append(x509.IPAddress(ip) if ip else x509.DNSName(host))
    return x509.SubjectAlternativeName(names)


def _is_known_to_go(key: object) -> bool:
    if isinstance(key, ec.EllipticCurvePublicKey):
        return isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1 | ec.SECP521R1)
    return isinstance(key, rsa.RSAPublicKey | ed25519.Ed25519PublicKey)


def _now() -> datetime:
    return datetime.now(timezone.utc)


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise ConfigError(f"cannot read the CA file {path}: {error.strerror}; see --ca and --ca-key") from error


def _parse_key(pem: bytes, name: str, passphrase: Callable[[], bytes] | None, remedy: str = "") -> Key:
    """Parse a PEM private key that can sign for TLS. Raises ConfigError, which calls the key `name`."""
    password = None
    if passphrase is not None and b"ENCRYPTED" in pem:
        password = passphrase()
    try:
        key = serialization.load_pem_private_key(pem, password)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        if password is not None:
            raise ConfigError(f"the passphrase does not decrypt {name}") from None
        raise ConfigError(f"{name} holds no private key in PEM format{remedy}") from None
    if not isinstance(key, Key):
        raise ConfigError(f"{name} cannot sign for TLS 1.3; use an RSA, ECDSA or EdDSA key")
    return key


def _builder(subject: x509.Name, issuer: x509.Name, key: Key, until: datetime) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_now() - _BACKDATED)
        .not_valid_after(until)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _sign(builder: x509.CertificateBuilder, key: Key) -> x509.Certificate:
    has_own_hash = isinstance(key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey)
    return builder.sign(key, None if has_own_hash else hashes.SHA256())


def _try_handshake(chain_and_key: bytes, root: bytes) -> None:
    """Run a mutual TLS handshake in memory with one certificate on both sides. Raises SSLError if it is rejected.

    This detects problems in a user-supplied CA, such as its validity period, key usage or name constraints.
    """
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    # `ssl` reads keys only from files. Only its owner can read this one.
    with tempfile.NamedTemporaryFile() as file:
        file.write(chain_and_key)
        file.flush()
        client = _strict_context(ssl.PROTOCOL_TLS_CLIENT, file.name, root).wrap_bio(to_client, to_server)
        server_context = _strict_context(ssl.PROTOCOL_TLS_SERVER, file.name, root)
        server = server_context.wrap_bio(to_server, to_client, server_side=True)

    unfinished = [client, server]
    while unfinished:
        for side in list(unfinished):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
                unfinished.remove(side)


def _strict_context(protocol: int, chain_and_key_file: str, root: bytes) -> ssl.SSLContext:
    """Return a context that requires the peer's certificate, and checks it as strictly as Python 3.13 does."""
    context = ssl.SSLContext(protocol)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.load_verify_locations(cadata=root.decode())
    context.load_cert_chain(chain_and_key_file)
    return context
