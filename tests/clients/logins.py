"""What the tests of machine logins share: mounts, signing keys and an identity provider."""

import base64
import itertools
import json
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import requests
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa, utils
from servers import Cluster, Tls

NUMBERS = itertools.count()
CURVES = {"ES256": ec.SECP256R1, "ES384": ec.SECP384R1, "ES512": ec.SECP521R1}


class Mount:
    """A new auth method, reached through the cluster's last node."""

    def __init__(self, cluster: Cluster, kind: str) -> None:
        self.cluster, self.path = cluster, f"auth/{kind}{next(NUMBERS)}"
        self.put(f"/sys/{self.path}", type=kind)

    def send(self, method: str, path: str, wrap: str = "", **body: object) -> requests.Response:
        """`path` is below the mount, unless it starts with a slash."""
        token = None if path.startswith("login") else self.cluster.root_token
        path = path[1:] if path[0] == "/" else f"{self.path}/{path}"
        headers = {"X-Vault-Token": token, "X-Vault-Wrap-TTL": wrap}
        url = f"{self.cluster.nodes[-1].address}/v1/{path}"
        return requests.request(method, url, headers=headers, json=body, timeout=30)

    def put(self, path: str, **body: object) -> dict:
        answer = self.send("PUT", path, **body)
        assert answer.ok, (path, answer.text)
        return answer.json()["auth"] or answer.json()["data"] if answer.content else {}

    def get(self, path: str) -> dict:
        return self.send("GET", path).json()["data"]

    def status(self, path: str, **body: object) -> int:
        return self.send("PUT", path, **body).status_code


def encode(value: bytes | dict) -> str:
    raw = json.dumps(value).encode() if isinstance(value, dict) else value
    return base64.urlsafe_b64encode(raw).decode().rstrip("=")


class Key:
    def __init__(self, algorithm: str = "ES256") -> None:
        self.header = {"alg": algorithm, "kid": str(next(NUMBERS))}
        if algorithm in CURVES:
            self.private = ec.generate_private_key(CURVES[algorithm]())
            point, bits = self.private.public_key().public_numbers(), self.private.key_size
            self.size = (bits + 7) // 8
            x, y = (encode(part.to_bytes(self.size)) for part in (point.x, point.y))
            jwk = {"kty": "EC", "crv": f"P-{bits}", "x": x, "y": y}
        elif algorithm == "EdDSA":
            self.private = ed25519.Ed25519PrivateKey.generate()
            x = encode(self.private.public_key().public_bytes_raw())
            jwk = {"kty": "OKP", "crv": "Ed25519", "x": x}
        else:
            self.private = rsa.generate_private_key(65537, 2048)
            modulus = self.private.public_key().public_numbers().n
            jwk = {"kty": "RSA", "e": "AQAB", "n": encode(modulus.to_bytes(256))}
        self.jwk = jwk | self.header
        form = serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
        self.pem = self.private.public_key().public_bytes(*form).decode()

    def token(self, **claims: object) -> str:
        """Valid for an hour by default. A claim of None is left out."""
        claims = {"sub": "job", "iat": int(time.time()), "exp": int(time.time()) + 3600} | claims
        claims = {name: value for name, value in claims.items() if value is not None}
        message = f"{encode(self.header)}.{encode(claims)}"
        return f"{message}.{encode(self.sign(message.encode()))}"

    def sign(self, message: bytes) -> bytes:
        algorithm = self.header["alg"]
        if algorithm == "EdDSA":
            return self.private.sign(message)
        digest = getattr(hashes, f"SHA{algorithm[2:]}")()
        if algorithm in CURVES:
            parts = utils.decode_dss_signature(self.private.sign(message, ec.ECDSA(digest)))
            return b"".join(part.to_bytes(self.size) for part in parts)
        pss = padding.PSS(padding.MGF1(digest), digest.digest_size)
        scheme = pss if algorithm[0] == "P" else padding.PKCS1v15()
        return self.private.sign(message, scheme, digest)


class Provider(ThreadingHTTPServer):
    """Serves `documents` by path over TLS, and hangs while `responsive` is clear. A document is
    JSON or bytes, and may follow a status in a tuple."""

    request_queue_size = 64

    def __init__(self, tls: Tls) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(tls.certificate, tls.key)
        self.socket = context.wrap_socket(self.socket, server_side=True)
        self.url, self.ca = f"https://127.0.0.1:{self.server_port}", tls.certificate.read_text()
        self.documents, self.seen, self.responsive = {}, [], threading.Event()
        self.responsive.set()
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def server_close(self) -> None:
        self.responsive.set()
        self.shutdown()
        super().server_close()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.seen.append(self.headers.get("Authorization"))
        self.server.responsive.wait()
        document = self.server.documents.get(self.path)
        status, document = document if isinstance(document, tuple) else (200, document)
        body = document if isinstance(document, bytes) else json.dumps(document).encode()
        self.send_response(404 if document is None else status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        self.do_GET()

    def log_message(self, *arguments: object) -> None:
        pass
