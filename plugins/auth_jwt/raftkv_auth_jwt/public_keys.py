"""Reads an issuer's public keys from a JWKS (RFC 7517) or from PEM."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.hazmat.primitives.serialization import load_pem_public_key
from jwt import PyJWK, PyJWTError, get_algorithm_by_name

__all__ = ["Key", "parse_keys"]

RSA_BITS_MIN: Final = 2048
_PEM: Final = re.compile(rb"-----BEGIN [A-Z ]*PUBLIC KEY-----[^-]*-----END [A-Z ]*PUBLIC KEY-----")
_CURVES: Final = {"secp256r1": "ES256", "secp384r1": "ES384", "secp521r1": "ES512"}


class Key(NamedTuple):
    kid: str | None
    """The key id. If None, the key is tried for every token."""
    by_algorithm: dict[str, PyJWK]
    """The public key, bound to each of the configured algorithms that fit it."""


def parse_keys(data: bytes, algorithms: Sequence[str]) -> list[Key]:
    """Return the keys that can verify one of the algorithms; others are skipped, as RFC 7517 asks. Raises ValueError
    for a document that is neither a JWKS nor public keys in PEM."""
    try:
        blocks = _PEM.findall(data)
        if blocks:
            keys = [_key(None, load_pem_public_key(block), algorithms) for block in blocks]
        else:
            keys = [_from_jwk(jwk, algorithms) for jwk in json.loads(data)["keys"]]
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError, UnsupportedAlgorithm):
        raise ValueError('the key data is neither a JWKS, {"keys": [...]}, nor public keys in PEM') from None
    return [key for key in keys if key.by_algorithm]


def _from_jwk(jwk: dict[str, Any], algorithms: Sequence[str]) -> Key:
    is_for_signatures = jwk.get("use", "sig") == "sig" and "verify" in jwk.get("key_ops", ["verify"])
    try:
        public = PyJWK(jwk).key if is_for_signatures else None
    except (PyJWTError, ValueError, LookupError, TypeError, NotImplementedError):
        public = None
    return _key(jwk.get("kid"), public, [each for each in algorithms if jwk.get("alg", each) == each])


def _key(kid: str | None, public: Any, algorithms: Sequence[str]) -> Key:
    """Pair a key with the algorithms it can verify: none for private keys, shared secrets and short RSA keys."""
    fitting: tuple[str, ...] = ()
    if isinstance(public, rsa.RSAPublicKey) and public.key_size >= RSA_BITS_MIN:
        fitting = ("RS", "PS")
    elif isinstance(public, ec.EllipticCurvePublicKey) and public.curve.name in _CURVES:
        fitting = (_CURVES[public.curve.name],)
    elif isinstance(public, ed25519.Ed25519PublicKey | ed448.Ed448PublicKey):
        fitting = ("EdDSA",)
    return Key(kid, {each: _bind(public, each) for each in algorithms if each.startswith(fitting)})


def _bind(public: Any, algorithm: str) -> PyJWK:
    """Return a key that verifies only `algorithm`. Unlike `jwt.Key`, a PyJWK also works before PyJWT 2.16."""
    return PyJWK(get_algorithm_by_name(algorithm).to_jwk(public, as_dict=True), algorithm)
