"""Browser logins: with a real provider in Chromium, and with one that misbehaves."""

import base64
import contextlib
import json
import pathlib
import re
import subprocess
import time
from urllib.parse import parse_qsl, urlencode, urlsplit

import pytest
import requests
from logins import Key, Mount, Provider
from servers import BAO, REPOSITORY, free_port, program_of, start_process
from sessions import Session
from waiting import await_that

MODULE = REPOSITORY / "target/tools/oidc-provider/node_modules/oidc-provider/lib/index.js"
REDIRECT = "http://localhost:8250/oidc/callback"


@contextlib.contextmanager
def real_provider(*redirects):
    """Yields the settings of a mount that uses it."""
    assert MODULE.exists(), "oidc-provider is missing: `make tools` installs it"
    port, script = free_port(), pathlib.Path(__file__).with_name("oidc_provider.mjs")
    with start_process(
        ["node", script, MODULE, str(port), *redirects], subprocess.DEVNULL
    ) as process:
        try:
            url = f"http://127.0.0.1:{port}"
            await_that("the provider", lambda: requests.get(f"{url}/jwks", timeout=5).ok)
            yield {
                "oidc_discovery_url": url,
                "oidc_client_id": "vault",
                "oidc_client_secret": "s3cret +/:",
            }
        finally:
            process.kill()


def sign_in(browser, user):
    """Fills in the provider's two pages."""
    await_that("the sign-in page", lambda: browser.element("[name=login]"))
    browser.fill("[name=login]", user)
    browser.fill("[name=password]", "any")
    browser.click("[type=submit]")
    await_that("the consent page", lambda: browser.element("[value=consent]"))
    browser.click("[type=submit]")


@pytest.mark.parametrize(
    "program, mode", [("holdfast", "query"), ("holdfast", "form_post"), ("bao", "query")]
)
def test_cli_logs_in_through_chromium(cluster, browser, tmp_path, program, mode):
    mount, port = Mount(cluster, "oidc"), free_port()
    redirect = f"http://127.0.0.1:{port}/oidc/callback"
    with real_provider(redirect) as settings:
        mount.put("config", default_role="staff", oidc_response_mode=mode, **settings)
        claims = {
            "groups_claim": "groups",
            "claim_mappings": {"name": "name"},
            "bound_claims": {"groups": "staff"},
        }
        mount.put(
            "role/staff",
            user_claim="sub",
            oidc_scopes="profile",
            allowed_redirect_uris=redirect,
            policies="p",
            **claims,
        )
        command = [
            BAO if program == "bao" else program_of(program),
            "login",
            "-method=oidc",
            f"-path={mount.path[5:]}",
            "-format=json",
        ]
        command += [
            f"port={port}",
            "callbackhost=127.0.0.1",
            "listenaddress=127.0.0.1",
            "skip_browser=true",
        ]
        environment = {"BAO_ADDR": cluster.nodes[-1].address, "HOME": str(tmp_path)}
        with subprocess.Popen(
            command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        ) as login:
            try:
                url = next(filter(None, (re.search(r"http://\S+", line) for line in login.stderr)))[
                    0
                ]
                browser.devtools("Network.clearBrowserCookies")
                browser.open(url)
                sign_in(browser, "ada")
                output, errors = login.communicate(timeout=60)
            finally:
                login.kill()
    assert login.returncode == 0, errors
    auth = json.loads(output)["auth"]
    assert auth["metadata"] == {"name": "User ada", "role": "staff"} and "p" in auth["policies"]
    assert Session(cluster.nodes[0], auth["client_token"]).put("auth/token/renew-self")["renewable"]


class Flow:
    """A mount whose provider returns whatever ID token the test has prepared."""

    def __init__(self, cluster, provider):
        self.mount, self.provider, self.key = Mount(cluster, "oidc"), provider, Key("RS256")
        self.first, self.second = (Session(node, "") for node in cluster.nodes[-2:])
        endpoints = {
            "jwks_uri": "keys",
            "authorization_endpoint": "auth?tenant=1",
            "token_endpoint": "token",
            "userinfo_endpoint": "me",
        }
        discovery = {"issuer": provider.url} | {
            name: f"{provider.url}/{path}" for name, path in endpoints.items()
        }
        provider.documents |= {
            "/.well-known/openid-configuration": discovery,
            "/keys": {"keys": [self.key.jwk]},
        }
        self.configure()
        self.role()

    def configure(self, **settings):
        client = {"oidc_client_id": "vault", "oidc_client_secret": "secret"} | settings
        self.mount.put(
            "config",
            oidc_discovery_url=self.provider.url,
            oidc_discovery_ca_pem=self.provider.ca,
            **client,
        )

    def role(self, **settings):
        self.mount.put(
            "role/r",
            **{"user_claim": "sub", "allowed_redirect_uris": [REDIRECT, "https://a.example/cb"]}
            | settings,
        )

    def start(self, redirect=REDIRECT):
        url = self.first.put(
            f"{self.mount.path}/oidc/auth_url", role="r", redirect_uri=redirect, client_nonce="mine"
        )["auth_url"]
        return dict(parse_qsl(urlsplit(url).query))

    def finish(self, started=None, key=None, query=None, **claims):
        started = started or self.start()
        token = (key or self.key).token(
            **{"iss": self.provider.url, "aud": "vault", "nonce": started["nonce"]} | claims
        )
        self.provider.documents["/token"] = {"id_token": token, "access_token": "access"}
        query = {"state": started["state"], "code": "c", "client_nonce": "mine"} | (query or {})
        return self.second.send("GET", f"{self.mount.path}/oidc/callback?{urlencode(query)}")


@pytest.fixture
def flow(cluster, tls):
    with Provider(tls) as provider:
        yield Flow(cluster, provider)


@pytest.mark.beyond_openbao("keeps the state in one node's memory")
class TestFlow:
    def test_state_survives_a_new_leader_and_yields_one_token(self, flow, cluster):
        started, former = flow.start(), cluster.await_active()
        assert started["tenant"] == "1" and started["code_challenge_method"] == "S256"
        flow.mount.put("/sys/step-down")
        await_that("another leader", lambda: cluster.await_active() is not former)
        assert flow.finish(started).json()["auth"]["metadata"] == {"role": "r"}
        assert "Expired or missing OAuth state" in flow.finish(started).text

    def test_id_token_must_be_for_this_login(self, flow):
        for claims in [
            {"nonce": flow.start()["nonce"]},
            {"nonce": None},
            {"aud": "other"},
            {"aud": ["vault", "other"]},
            {"azp": "other"},
            {"aud": "other", "azp": "vault"},
            {"iss": "https://other.example"},
            {"exp": int(time.time()) - 5},
            {"at_hash": "other"},
            {"c_hash": "other"},
            {"exp": None},
            {"key": Key("RS256")},
        ]:
            assert flow.finish(**claims).status_code == 400, claims
        assert flow.finish(aud=["vault", "other"], azp="vault").ok
        flow.role(max_age=60)
        assert [flow.finish(auth_time=at).ok for at in (None, 1, int(time.time()))] == [
            False,
            False,
            True,
        ]

    def test_state_is_bound_to_its_client_its_mount_and_its_content(self, flow, cluster):
        started = flow.start()
        payload, mac = started["state"][3:].split(".")
        edited = base64.urlsafe_b64decode(payload + "==").replace(b'"r":"r"', b'"r":"s"')
        flow.mount.put("role/s", user_claim="sub", allowed_redirect_uris=REDIRECT)
        forged = f"st_{base64.urlsafe_b64encode(edited).decode().rstrip('=')}.{mac}"
        for query in [
            {"client_nonce": "other"},
            {"client_nonce": ""},
            {"state": forged},
            {"code": ""},
            {"error": "access_denied"},
        ]:
            assert flow.finish(started, query=query).status_code == 400, query
        other = Flow(cluster, flow.provider)
        assert "OAuth state" in other.finish(started).text
        flow.configure(oidc_client_secret="rotated")
        assert "OAuth state" in flow.finish(started).text

    def test_redirect_must_be_allowed_and_only_loopback_may_change_its_port(self, flow):
        assert flow.start("http://localhost:9/oidc/callback") and flow.start("https://a.example/cb")
        for uri in [
            "https://a.example:9/cb",
            "https://a.example/cb/x",
            "http://localhost:9@evil.example/oidc/callback",
            "http://localhost.evil.example/oidc/callback",
        ]:
            assert flow.start(uri) == {}, uri

    def test_user_information_counts_only_for_the_same_subject(self, flow):
        flow.role(bound_claims={"team": "a"})
        for subject, is_accepted in (("other", False), ("job", True)):
            flow.provider.documents["/me"] = {"sub": subject, "team": "a"}
            assert flow.finish().ok == is_accepted

    def test_user_information_may_be_a_signed_jwt(self, flow):
        flow.role(bound_claims={"team": "a"})
        for key, is_accepted in ((Key("RS256"), False), (flow.key, True)):
            flow.provider.documents["/me"] = key.token(team="a").encode()
            assert flow.finish().ok == is_accepted

    def test_failure_of_user_information_matters_only_if_the_role_needs_it(self, flow):
        flow.provider.documents["/me"] = (503, {})
        flow.role(claim_mappings={"team": "team"})
        assert "503" in flow.finish().text
        assert flow.finish(team="a").ok

    def test_error_names_the_providers_code_and_not_its_description(self, flow):
        refusal = {"error": "invalid_client", "error_description": "not hunter2"}
        flow.provider.documents["/token"] = (400, refusal)
        query = urlencode({"state": flow.start()["state"], "code": "c", "client_nonce": "mine"})
        text = flow.first.send("GET", f"{flow.mount.path}/oidc/callback?{query}").text
        assert "invalid_client" in text and "hunter2" not in text

    def test_several_audiences_must_include_the_client(self, flow):
        flow.role(bound_audiences="b")
        verdicts = [flow.finish(aud=it, azp="vault").ok for it in (["b", "c"], ["b", "vault"], "b")]
        assert verdicts == [False, True, True]

    def test_key_that_cannot_be_checked_is_not_called_wrong(self, flow):
        weak = flow.key.jwk | {"n": flow.key.jwk["n"][:172]}
        flow.provider.documents["/keys"] = {"keys": [weak]}
        flow.configure()
        assert "does not support a key" in flow.finish().text

    def test_other_callback_modes_are_refused_by_name(self, flow):
        body = {"callback_mode": "device"}
        answer = Session(flow.first.node, flow.mount.cluster.root_token).send(
            "PUT", f"{flow.mount.path}/role/r", body
        )
        assert answer.status_code == 400 and "callback_mode" in answer.text
