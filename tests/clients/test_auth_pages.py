"""The examples on the pages of the auth methods, KV, events and seals, as they are printed."""

import contextlib
import json
import os
import re
import signal
from urllib.parse import parse_qsl, urlsplit

import pytest
import requests
from conftest import running
from logins import Key
from replicas import post
from runbooks import Runbook
from servers import REPOSITORY, Cluster, free_port
from test_logins import KEY, pod_token, serving_provider

pytestmark = pytest.mark.beyond_openbao("has another command")


@pytest.fixture(scope="module")
def secure(tmp_path_factory, tls):
    with running(Cluster(tmp_path_factory.mktemp("pages"), 1, tls=tls)) as cluster:
        yield cluster.form(1, 1)


@pytest.fixture
def page(secure, tls, tmp_path):
    """A function that opens a page. The test must run each of its blocks."""
    access = {"BAO_ADDR": secure.nodes[0].address, "BAO_TOKEN": secure.root_token}
    opened = []

    def open_page(name, **variables):
        opened.append(
            Runbook(f"../{name}.md", tmp_path, BAO_CACERT=tls.certificate, **access, **variables)
        )
        return opened[-1]

    yield open_page
    assert not [it.unrun for it in opened if it.unrun]


@pytest.fixture
def provider(tls, tmp_path):
    """An identity provider and API server, with its CA in the files that the pages name."""
    with serving_provider(tls) as provider:
        routes = {"jwks_uri": "keys", "authorization_endpoint": "auth", "token_endpoint": "token"}
        urls = {name: f"{provider.url}/{path}" for name, path in routes.items()}
        provider.documents["/.well-known/openid-configuration"] = {"issuer": provider.url} | urls
        for name in ("ca.pem", "ca.crt"):
            (tmp_path / name).write_text(provider.ca)
        yield provider


@contextlib.contextmanager
def started(runbook, *block, **options):
    """A block that waits for something. Its commands end with the test."""
    with runbook.start(*block, **options) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def policies(cluster, output):
    """The policies of the last token in the output, which must work."""
    token = re.findall(r"^token +(\S+)$", output, re.MULTILINE)[-1]
    data = cluster.nodes[0].read("auth/token/lookup-self", token)
    return {*data["policies"], *data.get("identity_policies", [])} - {"default"}


def test_tokens(secure, page):
    tokens = page("auth/tokens")
    assert "Revoked token" in tokens.run("# Tokens")
    assert policies(secure, tokens.run("Roles")) == {"deploy"}
    unwrapped = tokens.run("Response wrapping")
    assert unwrapped.startswith("auth/token/create") and policies(secure, unwrapped) == {"app"}


def test_approle(secure, page):
    assert policies(secure, page("auth/approle").run("# AppRole")) == {"app"}


def test_userpass_and_identity(secure, page):
    userpass = page("auth/userpass", PASSWORD="correct horse")
    title = "# User names and passwords"
    userpass.run(title, line=0)
    page("auth/identity").run("# Identity")
    userpass.run(title, line=1)
    assert policies(secure, userpass.enter_keys(["correct horse"], title, line=2)) == {"app", "dev"}


def test_jwt_with_discovery_and_with_a_key_set(secure, page, provider, tmp_path):
    jwt = page("auth/jwt")
    jwt.substitute("https://ci.example.com", provider.url)
    claims = {"iss": provider.url, "aud": "holdfast", "repository": "acme/web"}
    (tmp_path / "token.jwt").write_text(KEY.token(**claims))
    assert policies(secure, jwt.run("# JWT")) == {"app"}
    assert policies(secure, jwt.run("Keys")) == {"app"}
    (tmp_path / "token.jwt").write_text(KEY.token(**claims | {"repository": "acme/other"}))
    assert "repository" in jwt.run("Keys", code=2)


def test_oidc(secure, page, provider):
    oidc, key = page("auth/oidc", CLIENT_SECRET="secret"), Key("RS256")
    provider.documents["/keys"] = {"keys": [key.jwk]}
    oidc.substitute("https://id.example.com", provider.url)
    oidc.substitute("-method=oidc", f"-method=oidc port={free_port()} skip_browser=true")
    with started(oidc, "# OIDC") as login:
        url = next(line for line in login.stdout if f"{provider.url}/auth" in line)
        asked = dict(parse_qsl(urlsplit(url.strip()).query))
        token = key.token(iss=provider.url, aud="holdfast", nonce=asked["nonce"])
        provider.documents["/token"] = {"id_token": token, "access_token": "access"}
        callback = {"state": asked["state"], "code": "code"}
        assert requests.get(asked["redirect_uri"], callback, timeout=30).ok
        assert policies(secure, login.stdout.read()) == {"staff"}


def test_kubernetes(secure, page, provider, tmp_path):
    kubernetes = page("auth/kubernetes")
    kubernetes.substitute("https://kube.example.com:6443", provider.url)
    kubernetes.substitute("/var/run/secrets/kubernetes.io/serviceaccount/", "")
    (tmp_path / "reviewer.jwt").write_text("reviewer")
    (tmp_path / "token").write_text(pod_token())
    assert policies(secure, kubernetes.run("# Kubernetes")) == {"app"}
    assert provider.seen == ["Bearer reviewer"]


def test_certificates(secure, page):
    cert = page("auth/cert")
    cert.run("# Certificates")
    assert policies(secure, cert.run("# Certificates", 1)) == {"app"}
    cert.substitute("OU=shop", "OU=other")
    cert.substitute("holdfast auth enable cert\n", "")
    cert.run("# Certificates")
    assert "constraints" in cert.run("# Certificates", 1, code=2)


@pytest.mark.parametrize("name, version, value", [("kv", 1, "example"), ("kv2", 2, "one")])
def test_kv(page, name, version, value):
    assert f"password    {value}" in page(f"secrets/{name}").run(f"# KV version {version}")


def test_curl_follows_events(secure, tls, tmp_path):
    access = {"BAO_ADDR": secure.nodes[0].address, "BAO_TOKEN": secure.root_token}
    events = Runbook("../secrets/events.md", tmp_path, BAO_CACERT=tls.certificate, **access)
    events.substitute("curl ", "curl --max-time 30 ")
    secure.mount_kv("watched")
    with started(events, "# Watch changes", 1) as curl:
        types = (json.loads(line)["data"]["event_type"] for line in curl.stdout)
        assert next(types) == "progress"
        post(secure, "watched/app", password="new")
        assert "kv-v1/write" in types


def test_static_seal_unseals_after_a_restart(fresh_cluster, tmp_path):
    (node,) = fresh_cluster(size=1, formed=False).nodes
    text = (REPOSITORY / "docs/operating/seal.md").read_text()
    (stanza,) = re.findall(r'```hcl\n(seal "static".*?)```', text, re.DOTALL)
    node.config.write_text(node.config.read_text() + stanza.replace("/etc/holdfast", str(tmp_path)))
    seal = Runbook("seal.md", tmp_path, BAO_ADDR=node.address)
    seal.run("Auto-unseal")
    node.start()
    assert "Recovery Key 5" in seal.run("Auto-unseal", 1)
    node.stop()
    node.start().await_healthy()
    assert node.seal_status()["type"] == "static"
