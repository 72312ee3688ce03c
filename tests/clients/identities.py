"""Where machines and applications of the clouds get their credentials, and a
bucket of Google's that checks them: on loopback, in the tests' own process.
Each remembers what it was asked."""

import base64
import datetime
import http.server
import json
import ssl
import threading
import time
import typing
import urllib.parse

import requests
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa


class Asked(typing.NamedTuple):
    """A request; the names of its headers are in lower case."""

    method: str
    path: str
    query: dict
    headers: dict
    body: bytes

    def form(self):
        return dict(urllib.parse.parse_qsl(self.body.decode()))


class Double:
    """An HTTP server, with TLS if it is given a certificate. `answer` makes
    status and body of a request, a body that is no bytes being sent as JSON."""

    def __init__(self, answer, tls=None):
        self.asked = []
        double = self

        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def answer(self):
                length = int(self.headers.get("Content-Length", 0))
                headers = {name.lower(): value for name, value in self.headers.items()}
                url = urllib.parse.urlsplit(self.path)
                query = dict(urllib.parse.parse_qsl(url.query, keep_blank_values=True))
                asked = Asked(self.command, url.path, query, headers, self.rfile.read(length))
                double.asked.append(asked)
                status, body, *more = answer(asked)
                if not isinstance(body, bytes):
                    body = json.dumps(body).encode()
                self.send_response(status)
                for name, value in {"Content-Length": len(body), **(more[0] if more else {})}.items():
                    self.send_header(name, str(value))
                self.end_headers()
                self.wfile.write(body)

            do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = answer

            def log_message(self, *_):
                pass

        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.server.daemon_threads = True
        if tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(tls.certificate, tls.key)
            self.server.socket = context.wrap_socket(self.server.socket, server_side=True)
        self.host = f"127.0.0.1:{self.server.server_port}"
        self.address = f"{'https' if tls else 'http'}://{self.host}"
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.server.shutdown()
        self.server.server_close()


# As Kubernetes writes it into a file.
TOKEN_OF_POD = "eyJhbGciOiJSUzI1NiJ9.of-the-pod.c2lnbmVk"

NOT_FOUND = (404, {"error": "not found"})


def metadata_of_amazon(key_id, secret):
    """An instance with a role; a request needs a token that was asked for."""

    def answer(asked):
        role = "/latest/meta-data/iam/security-credentials/"
        if (asked.method, asked.path) == ("PUT", "/latest/api/token"):
            assert "x-aws-ec2-metadata-token-ttl-seconds" in asked.headers
            return 200, b"of-a-session"
        if asked.headers.get("x-aws-ec2-metadata-token") != "of-a-session":
            return 401, b""
        if asked.path == role:
            return 200, b"backups"
        if asked.path == f"{role}backups":
            return 200, {
                "Code": "Success",
                "Type": "AWS-HMAC",
                "AccessKeyId": key_id,
                "SecretAccessKey": secret,
                "Token": "of-the-role",
                "LastUpdated": "2026-01-01T00:00:00Z",
                "Expiration": in_hours(6),
            }
        return NOT_FOUND

    return answer


def credentials_of_container(key_id, secret, token):
    """The agent that gives a pod the credentials of its role, for the token that the
    pod has in a file."""

    def answer(asked):
        if (asked.method, asked.path) != ("GET", "/v1/credentials"):
            return NOT_FOUND
        if asked.headers.get("authorization") != token:
            return 401, b""
        return 200, {
            "AccessKeyId": key_id,
            "SecretAccessKey": secret,
            "Token": "of-the-pod",
            "Expiration": in_hours(6),
        }

    return answer


def roles_of_amazon(key_id, secret, token):
    """STS: gives the credentials of a role for a token of somebody else's."""

    def answer(asked):
        if asked.query.get("Action") != "AssumeRoleWithWebIdentity":
            return NOT_FOUND
        if asked.query["WebIdentityToken"] != token:
            return 400, b"<ErrorResponse><Error><Code>InvalidIdentityToken</Code></Error></ErrorResponse>"
        name = "AssumeRoleWithWebIdentity"
        text = (
            f'<{name}Response xmlns="https://sts.amazonaws.com/doc/2011-06-15/"><{name}Result>'
            f"<Credentials><AccessKeyId>{key_id}</AccessKeyId>"
            f"<SecretAccessKey>{secret}</SecretAccessKey><SessionToken>of-the-role</SessionToken>"
            f"<Expiration>{in_hours(1)}</Expiration></Credentials></{name}Result></{name}Response>"
        )
        return 200, text.encode()

    return answer


def in_hours(count):
    end = datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(hours=count)
    return end.strftime("%Y-%m-%dT%H:%M:%SZ")


class Account:
    """A service account of Google's, and its key as Google hands it out."""

    email = "backups@project.iam.gserviceaccount.com"

    def __init__(self):
        self.private = rsa.generate_private_key(public_exponent=65537, key_size=2048)
        pem = self.private.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
        self.key = json.dumps(
            {
                "type": "service_account",
                "project_id": "project",
                "private_key_id": "0123456789abcdef",
                "private_key": pem.decode(),
                "client_email": self.email,
                "client_id": "1",
                "token_uri": "https://oauth2.googleapis.com/token",
            }
        )

    def has_signed(self, token):
        """Whether it is a token for Google's services that is valid now."""
        try:
            head, claims, signature = token.split(".")
            signed = f"{head}.{claims}".encode()
            key = self.private.public_key()
            key.verify(decoded(signature), signed, padding.PKCS1v15(), hashes.SHA256())
        except (ValueError, InvalidSignature):
            return False
        claims = json.loads(decoded(claims))
        is_its_own = claims["iss"] == claims["sub"] == self.email
        is_valid = claims["iat"] - 60 <= time.time() < claims["exp"] <= claims["iat"] + 3600
        return is_its_own and is_valid and "googleapis.com/auth" in claims["scope"]


def bucket_of_google(accepts, store):
    """Passes on to `store`, which is open to everybody, what has a token that
    `accepts` takes."""

    def answer(asked):
        scheme, _, token = asked.headers.get("authorization", "").partition(" ")
        if scheme != "Bearer" or not accepts(token):
            return 401, b"<Error><Code>AuthenticationRequired</Code></Error>"
        answer = requests.request(
            asked.method,
            f"{store.address}{asked.path}",
            params=asked.query,
            data=asked.body,
            headers={"Accept-Encoding": "identity"},
            timeout=60,
        )
        kept = ("ETag", "Last-Modified", "Content-Type")
        headers = {name: answer.headers[name] for name in kept if name in answer.headers}
        return answer.status_code, answer.content, headers

    return answer


def metadata_of_google(token):
    """An instance with a service account."""

    def answer(asked):
        if asked.headers.get("metadata-flavor") != "Google":
            return 403, b""
        if asked.path.endswith("/service-accounts/default/token"):
            return 200, {"access_token": token, "expires_in": 3599, "token_type": "Bearer"}
        return NOT_FOUND

    return answer


def token_of_azure():
    """For storage, as Azurite wants it; it looks at no signature."""
    now = int(time.time())
    claims = {
        "aud": "https://storage.azure.com",
        "iss": "https://sts.windows.net/tenant/",
        "iat": now,
        "nbf": now - 60,
        "exp": now + 3600,
    }
    parts = ({"alg": "RS256", "typ": "JWT"}, claims)
    return ".".join([encoded(json.dumps(part).encode()) for part in parts] + ["c2lnbmVk"])


def metadata_of_azure(asked):
    """A machine with an identity."""
    if asked.path != "/metadata/identity/oauth2/token" or asked.headers.get("metadata") != "true":
        return NOT_FOUND
    if asked.query.get("client_id") == "":
        return 400, {"error": "invalid_request"}
    return 200, {
        "access_token": token_of_azure(),
        "expires_on": str(int(time.time()) + 3600),
        "token_type": "Bearer",
    }


def sign_in_of_azure(asked):
    """For two applications: one has a secret, one trusts the tokens of a pod."""
    form = asked.form()
    if asked.path != "/tenant/oauth2/v2.0/token":
        return NOT_FOUND
    shown = {name: value for name, value in form.items() if name.startswith("client_")}
    if shown not in (
        {"client_id": "application", "client_secret": "secret-of-it"},
        {
            "client_id": "application-of-pods",
            "client_assertion_type": "urn:ietf:params:oauth:client-assertion-type:jwt-bearer",
            "client_assertion": TOKEN_OF_POD,
        },
    ):
        return 401, {"error": "invalid_client"}
    return 200, {"access_token": token_of_azure(), "expires_in": 3600, "token_type": "Bearer"}


def encoded(content):
    return base64.urlsafe_b64encode(content).rstrip(b"=").decode()


def decoded(text):
    return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))
