"""An identity provider for tests of OAUTHBEARER, on 127.0.0.1.

with Issuer() as issuer:
    issuer.token("alice", lifetime_s=-60)                       # a signed token that has expired
    issuer.jwks_url                                             # GET returns the public key
    issuer.token_url(user="alice", lifetime_s=5)                # POST returns {"access_token": …}, as OAuth 2 requires
"""

import json
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit

import jwt
from cryptography.hazmat.primitives.asymmetric.rsa import generate_private_key

NAME = "https://issuer.example.org"
AUDIENCE = "redbroker"


class Issuer:
    """Issues tokens signed with RS256. `key_id` names the key in the header of a token and in the key set.

    `status` is that of each response. With 503, it is a server with a fault.
    """

    def __init__(self, key_id: str = "first") -> None:
        self.key_id = key_id
        self.status = 200
        self.key = generate_private_key(65537, 2048)
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), _handler(self))
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.05,))
        self.address = f"http://127.0.0.1:{self._server.server_port}"

    def token(self, user: str = "alice", *, lifetime_s: float = 3600, **claims: Any) -> str:
        """Return a token. `claims` replaces single claims; None removes one."""
        now = time.time()
        content = {
            "sub": user,
            "iss": NAME,
            "aud": AUDIENCE,
            "iat": int(now) - 1,
            "exp": int(now + lifetime_s),
            **claims,
        }
        if lifetime_s < 0:
            content["iat"] = int(now + lifetime_s) - 1
        content = {name: value for name, value in content.items() if value is not None}
        return jwt.encode(content, self.key, "RS256", {"kid": self.key_id})

    def jwks(self) -> dict[str, Any]:
        """Return the JSON Web Key Set (RFC 7517) with the public key."""
        public = jwt.algorithms.RSAAlgorithm.to_jwk(self.key.public_key(), as_dict=True)
        return {"keys": [{**public, "kid": self.key_id, "alg": "RS256", "use": "sig"}]}

    @property
    def jwks_url(self) -> str:
        """The URL of the key set."""
        return f"{self.address}/jwks"

    def token_url(self, **options: Any) -> str:
        """Return a URL that issues a new token on each POST, with `options` of `token`."""
        return f"{self.address}/token?{urlencode(options)}"

    def __enter__(self) -> Issuer:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()


def _handler(issuer: Issuer) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self._answer(issuer.jwks())

        def do_POST(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            options: dict[str, Any] = dict(parse_qsl(urlsplit(self.path).query))
            lifetime_s = float(options.pop("lifetime_s", 3600))
            token = issuer.token(lifetime_s=lifetime_s, **options)
            self._answer({"access_token": token, "token_type": "Bearer", "expires_in": int(lifetime_s)})

        def _answer(self, body: dict[str, Any]) -> None:
            content = json.dumps(body).encode()
            self.send_response(issuer.status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, *_: Any) -> None:
            pass

    return Handler
