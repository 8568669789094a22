"""An issuer of tokens, whose keys are served on loopback."""

import json
import threading
import time
from functools import cache
from http.server import BaseHTTPRequestHandler, HTTPServer

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

NAME = "https://issuer.example"
SUBJECT = "system:serviceaccount:shop:deploy"


@cache
def private_key(kid, algorithm="RS256"):
    if algorithm == "EdDSA":
        return ed25519.Ed25519PrivateKey.generate()
    if algorithm == "ES256":
        return ec.generate_private_key(ec.SECP256R1())
    return rsa.generate_private_key(65537, 2048)


@cache
def signing_key(private, algorithm):
    """Return a private key in a form that every supported release of PyJWT takes without a warning."""
    return jwt.PyJWK(jwt.get_algorithm_by_name(algorithm).to_jwk(private, as_dict=True), algorithm)


def jwk(kid, algorithm="RS256", **fields):
    public = private_key(kid, algorithm).public_key()
    return {**jwt.get_algorithm_by_name(algorithm).to_jwk(public, as_dict=True), "kid": kid, **fields}


def token(kid="first", algorithm="RS256", *, signer=None, headers=None, **claims):
    """A claim or a `kid` that is None is left out."""
    claims = {"iss": NAME, "aud": "raftkv", "sub": SUBJECT, "exp": int(time.time()) + 3_600, **claims}
    payload = json.dumps({name: value for name, value in claims.items() if value is not None}).encode()
    key = signing_key(private_key(signer or kid, algorithm), algorithm)
    key_id = {} if kid is None else {"kid": kid}
    return jwt.PyJWS().encode(payload, key, algorithm, key_id | (headers or {})).encode()


def table(**changes):
    return {"issuer": NAME, "audience": "raftkv", "names": {SUBJECT: "deploy"}, **changes}


class Issuer:
    """Serves `keys` as a JWKS, or else `answer`: a status, headers and a body."""

    def __init__(self, tls=None):
        self.keys, self.answer, self.requests = [jwk("first")], None, []
        issuer = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                issuer.requests.append(self.headers)
                status, headers, body = issuer.answer or (200, {}, json.dumps({"keys": issuer.keys}).encode())
                self.send_response(status)
                for name, value in headers.items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_arguments):
                pass

        self._server = HTTPServer(("127.0.0.1", 0), Handler)
        if tls:
            self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self._server.server_port}/keys"

    def __enter__(self):
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_error):
        self._server.shutdown()
        self._server.server_close()
