"""One address, with or without a token, can exhaust neither memory nor the other clients' turn."""

import base64
import itertools
import os
import re
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from acme_clients import jwk_of, jws
from conftest import running
from floods import (
    BYSTANDER,
    FLOODER,
    NESTED,
    Flood,
    Memory,
    compact,
    costliest,
    forged,
    request,
    send,
)
from logins import Key, Mount, encode
from servers import REPOSITORY, Cluster, free_port
from sessions import root_of
from test_logins import KEY, Ready, serving_provider
from test_pki import authority
from waiting import await_that

SECONDS = float(os.environ.get("FLOOD_SECONDS", "0"))
CLIENTS = 300
# The tests' build is too slow for `make floods`' load, so a route gets one small burst.
FLOODERS = CLIENTS if SECONDS else 36
GROWTH_MAX = 100_000_000
# Only signatures name it. Nothing connects to it.
ACME_ORIGIN = "http://127.0.0.1/v1/"
# For serial number 1 of an unknown issuer, which the default issuer answers.
OCSP_REQUEST = bytes.fromhex(
    "30423040303e303c303a300906052b0e03021a0500" + ("0414" + "00" * 20) * 2 + "020101"
)


@pytest.fixture
def provider(tls):
    with serving_provider(tls) as provider:
        yield provider


@pytest.fixture
def single(fresh_cluster):
    return fresh_cluster(1, formed=False).form(1, 1)


def auth_methods():
    """Every backend that the server can mount under sys/auth."""
    kinds = re.findall(r"auth::(\w+)::BACKEND", (REPOSITORY / "src/builtin/lib.rs").read_text())
    assert "userpass" in kinds
    return kinds


def tokenless_operations(node, token):
    """From the OpenAPI document, which the server derives from its route table."""
    paths = node.request("GET", "sys/internal/specs/openapi", token).json()["paths"]
    for path, item in paths.items():
        for method in item.keys() & {"get", "head", "post", "delete"}:
            if item.get("x-vault-unauthenticated"):
                yield method.upper(), re.sub(r"\{\w+\}", "r", path[1:])


def costly_credentials(mount):
    """Credentials that fail only after all the work."""
    account = {"namespace": "prod", "serviceaccount": {"name": "web", "uid": "other"}}
    wrong = {"password": "wrong", "secret_id": "wrong"}
    wrong["jwt"] = forged(KEY, **{"kubernetes.io": account})
    return {name: wrong.get(name, value) for name, value in mount.credentials.items()}


def enable_acme(root, path):
    """No flood accepts a challenge, so nothing listens at the resolver's address."""
    root.put(f"{path}/config/cluster", path=f"{ACME_ORIGIN}{path}")
    root.put(f"{path}/config/acme", enabled=True, dns_resolver=f"127.0.0.1:{free_port()}")


def acme_header(node, route):
    nonce = node.request("HEAD", f"{route.split('/acme/')[0]}/acme/new-nonce")
    return {"nonce": nonce.headers["Replay-Nonce"], "url": ACME_ORIGIN + route}


def signed_by_a_new_key(node, route):
    """The server verifies each repetition before it finds that the nonce is used."""
    key = Key("ES512")
    return jws(key.sign, acme_header(node, route) | {"alg": "ES512", "jwk": jwk_of(key)}, {})


def forged_with_the_largest_key(node, route):
    jwk = {"kty": "RSA", "n": encode(b"\xff" * 1024), "e": encode(b"\x01\xff\xff\xff\xff")}
    header = acme_header(node, route) | {"alg": "RS512", "jwk": jwk}
    return jws(lambda _: b"\x7f" * 1024, header, {"contact": [""] * 16_000})


@pytest.mark.beyond_openbao("it has no budget for memory")
def test_every_tokenless_route_withstands_a_flood(tmp_path, provider):
    cluster = Cluster(tmp_path, performance_multiplier=5)
    for node in cluster.nodes:
        node.listener(disable_unauthed_generate_root_endpoints=False)
        node.environment["VAULT_DISABLE_USER_LOCKOUT"] = "true"
    with running(cluster):
        cluster.form(1, 1).mount_kv()
        # Without TLS, a certificate login is flooded but cannot succeed.
        mounts = [Ready(cluster, kind, provider) for kind in auth_methods() if kind != "cert"]
        cert = Mount(cluster, "cert")
        cert.put("/sys/mounts/pki", type="pki")
        cert.put("/pki/root/generate/internal", common_name="Root", issuer_name="r", key_type="ec")
        enable_acme(root_of(cluster), "pki")
        cert.put("/sys/mounts/ssh", type="ssh")
        cert.put("/ssh/issuers/import/r", key_type="ed25519")
        node, token = cluster.await_active(), cluster.root_token
        operations = sorted(tokenless_operations(node, token))
        assert {("POST", f"{it.path}/{it.login_path}") for it in mounts} < set(operations)
        assert {("POST", f"{cert.path}/login"), ("POST", "pki/ocsp")} < set(operations)
        assert {("GET", "ssh/krl"), ("GET", "ssh/issuer/r/public_key")} < set(operations)
        assert {("POST", "pki/acme/new-account"), ("GET", "pki/acme/new-nonce")} < set(operations)
        since, memory = node.request("GET", "sys/leader").json()["active_time"], Memory(node)
        for method, path in operations:
            own = [mount for mount in mounts if path.startswith(f"{mount.path}/")]
            fields = costly_credentials(own[0]) if own else {"server_id": "x"}
            if method == "POST" and "/acme/" in path:
                fields = signed_by_a_new_key(node, path)
            other = own[0] if own else mounts[0]
            sent = costliest(method, path, fields)
            # All routes share the query's decoder, so the slice sends one burst of queries.
            is_burst = SECONDS or method == "POST" or (method, path) == ("GET", "sys/health")
            clients, awaited = (FLOODERS, FLOODERS / 3) if is_burst else (len(sent), len(sent))
            memory.reset_peak()
            with Flood(node, sent, clients, once=not SECONDS) as flood:
                await_that("responses", lambda it=flood, n=awaited: it.statuses.total() >= n)
                time.sleep(SECONDS)
                login = f"{other.path}/{other.login_path}"
                assert send(node, BYSTANDER, "POST", login, other.credentials)[0] == 200, path
                assert send(node, BYSTANDER, "POST", "kv/a", {"a": "b"}, token)[0] == 204, path
            print(f"{memory.growth() / 1e6:4.0f} MB  {method} {path} {dict(flood.statuses)}")
            assert memory.growth() < GROWTH_MAX, path
            assert node.request("GET", "sys/leader").json()["active_time"] == since, path


def costly_engine_requests(root):
    """Each as a route and a body."""
    root.put("sys/mounts/transit", type="transit")
    root.put("transit/keys/rsa", type="rsa-4096")
    path, _ = authority(root, key_type="rsa", key_bits=4096)
    root.put(f"{path}/roles/rsa", allow_any_name=True, key_bits=4096, ttl="1h", no_store=True)
    root.put("sys/mounts/ssh", type="ssh")
    key = root.put("ssh/config/ca", key_type="rsa", key_bits=4096)["public_key"]
    role = {"allow_user_certificates": True, "allowed_users": "*", "allowed_extensions": "*"}
    root.put("ssh/roles/any", key_type="ca", default_user="a", **role)
    enable_acme(root, path)
    register = f"{path}/acme/new-account"
    forgery = forged_with_the_largest_key(root.node, register)
    assert (
        "signature of the JWS is invalid" in send(root.node, FLOODER, "POST", register, forgery)[1]
    )
    extensions = {str(number): "" for number in range(4000)}
    return path, [
        ("transit/sign/rsa", {"batch_input": [{"input": ""}] * 1200}),
        ("transit/keys/rsa/rotate", {}),
        (f"{path}/issue/rsa", {"common_name": "a"}),
        (f"{path}/issue/any", {"common_name": "a", "ip_sans": "::1," * 60_000}),
        ("ssh/issue/any", {"key_type": "rsa", "key_bits": 4096}),
        ("ssh/sign/any", {"public_key": key, "extensions": extensions}),
        (register, forgery),
        (f"{path}/ocsp", {"req": base64.b64encode(OCSP_REQUEST).decode()}),
    ]


@pytest.mark.beyond_openbao("it has no budget for memory")
def test_costly_engine_routes_withstand_a_flood_with_any_token(single):
    node, root = single.nodes[0], root_of(single)
    (path, requests), memory = costly_engine_requests(root), Memory(node)
    # The valid token comes last, because the allocator keeps what its larger bound allows.
    for token, (route, body) in itertools.product((None, "x", root.token), requests):
        memory.reset_peak()
        sent = [request("POST", route, compact(body), token)]
        with Flood(node, sent, FLOODERS, once=not SECONDS) as flood:
            time.sleep(SECONDS or 0.2)
            begun = time.monotonic()
            assert send(node, BYSTANDER, "GET", "sys/health")[0] == 200
            for own in [("transit/sign/rsa", {"input": ""}, root.token), requests[-1]]:
                assert send(node, BYSTANDER, "POST", *own)[0] == 200, route
            waited = time.monotonic() - begun
        kind = {None: "no", "x": "a bad"}.get(token, "a good")
        cost = f"{memory.growth() / 1e6:4.0f} MB {waited:5.2f} s"
        print(f"{cost}  {route}, {kind} token {dict(flood.statuses)}")
        assert memory.growth() < (1 + (token == root.token)) * GROWTH_MAX, route
    huge = {"common_name": "a", "ip_sans": "::1," * 7_000_000}
    assert "at most" in root.send("PUT", f"{path}/issue/any", huge).text


@pytest.mark.beyond_openbao("it has no budget for memory")
def test_flood_of_new_acme_accounts_leaves_room_for_another_address(single):
    node, root = single.nodes[0], root_of(single)
    path, _ = authority(root)
    enable_acme(root, path)
    route, memory = f"{path}/acme/new-account", Memory(node)
    bodies = [signed_by_a_new_key(node, route) for _ in range(FLOODERS)]
    sent = [request("POST", route, compact(body)) for body in bodies]
    with Flood(node, sent, FLOODERS, once=not SECONDS) as flood:
        await_that("the first response", flood.statuses.total)
        status, text = send(node, BYSTANDER, "POST", route, signed_by_a_new_key(node, route))
        assert status == 201, text
        await_that("responses", lambda: flood.statuses.total() >= FLOODERS)
        time.sleep(SECONDS)
    print(f"{memory.growth() / 1e6:4.0f} MB  {route} {dict(flood.statuses)}")
    assert 0 < flood.statuses[201] <= FLOODERS and flood.statuses.keys() <= {201, 400, 429}
    assert memory.growth() < GROWTH_MAX


@pytest.mark.beyond_openbao("it has no budget for memory")
def test_unverified_token_does_not_escape_the_budget(fresh_cluster):
    cluster = fresh_cluster(1, formed=False)
    (node,) = cluster.nodes
    node.config.write_text(node.config.read_text() + "max_unauthenticated_memory = 8388608\n")
    root = root_of(cluster.form(1, 1))
    path, _ = authority(root, key_type="rsa", key_bits=4096)
    body = compact({"req": base64.b64encode(OCSP_REQUEST).decode()})
    # Each takes almost all that a small request may.
    sent = request("POST", f"{path}/ocsp", body + b" " * 14_000, "x")
    with Flood(node, [sent], 600) as flood:
        await_that("a refusal", lambda: flood.statuses[429])
        assert send(node, FLOODER, "GET", "auth/token/lookup-self", None, root.token)[0] == 200


def test_password_logins_wait_and_addresses_take_turns(single):
    node, mount = single.nodes[0], Ready(single, "userpass")
    finished = []

    def log_in(source):
        status, _ = send(node, source, "POST", f"{mount.path}/login/r", mount.credentials)
        finished.append(source)
        return status

    with ThreadPoolExecutor(86) as pool:
        crowd = [pool.submit(log_in, FLOODER) for _ in range(80)]
        await_that("the first login", lambda: finished)
        others = [pool.submit(log_in, BYSTANDER) for _ in range(6)]
    assert [login.result() for login in crowd + others] == [200] * 86
    if node.kind == "holdfast":
        assert finished[-10:] == [FLOODER] * 10


@pytest.mark.beyond_openbao("it has no budget for memory")
def test_logins_that_wait_for_a_key_set_keep_only_their_text(single, provider):
    node, mount = single.nodes[0], Ready(single, "jwt", provider)
    body, memory = {"role": "r", "jwt": Key().token(nested=NESTED[:1200])}, Memory(node)
    provider.responsive.clear()
    with ThreadPoolExecutor(CLIENTS) as pool:
        login = (node, FLOODER, "POST", f"{mount.path}/login", body)
        logins = [pool.submit(send, *login) for _ in range(CLIENTS)]
        await_that("every login to start", lambda: all(it.running() or it.done() for it in logins))
        assert mount.attempt() == 200
        time.sleep(1)
        provider.responsive.set()
    assert {login.result()[0] for login in logins} == {400}
    assert memory.growth() < GROWTH_MAX


@pytest.mark.beyond_openbao("it has no budget for memory")
def test_refusal_names_the_setting_and_spares_tokens_and_health(fresh_cluster, tls):
    cluster = fresh_cluster(1, formed=False)
    (node,) = cluster.nodes
    node.config.write_text(node.config.read_text() + "max_unauthenticated_memory = 8388608\n")
    cluster.form(1, 1).mount_kv()
    with serving_provider(tls) as issuer:
        path = f"{Ready(cluster, 'jwt', issuer).path}/login"
        issuer.responsive.clear()
        body = {"role": "r", "jwt": forged(KEY)}

        def is_refused(token=None):
            status, text = send(node, FLOODER, "POST", path, body, token)
            return status == 429 and "max_unauthenticated_memory" in text

        def between_refusals():
            """The budget has room whenever a login of the flood gives memory back."""
            if not is_refused():
                return None
            health = send(node, FLOODER, "GET", "sys/health")[0]
            write = send(node, FLOODER, "POST", "kv/a", body, cluster.root_token)[0]
            return is_refused(cluster.root_token) and (health, write)

        with Flood(node, [request("POST", path, compact(body))], 40) as flood:
            await_that("a refusal", lambda: flood.statuses[429])
            assert await_that("two refused logins", between_refusals) == (200, 204)


def test_form_with_millions_of_fields_is_refused_before_it_is_decoded(single):
    node = single.nodes[0]
    made = node.request("POST", "auth/token/create", single.root_token, json={"policies": ["a"]})
    token, memory = made.json()["auth"]["client_token"], Memory(node)
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    body = "&".join(map(str, range(3_000_000)))
    assert node.request("POST", "sys/mounts/a", token, data=body, headers=form).status_code == 400
    assert memory.growth() < GROWTH_MAX
