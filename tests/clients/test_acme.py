"""ACME with certbot, lego and requests that no such client sends."""

import datetime
import re
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from acme_clients import (
    CERTBOT,
    CONTACT,
    Account,
    Certbot,
    Lego,
    Pki,
    csr,
    jwk_of,
    jws,
    names_of,
    problem,
)
from acme_sites import DOMAIN, WWW, site  # noqa: F401
from certificates import Certificate
from cryptography import x509
from logins import Key, encode
from outside import named, send, unseal
from proxies import balanced, balancer
from replicas import post, restart, save
from runbooks import Runbook
from sessions import root_of
from test_pki import revoked
from waiting import await_that

# ruff: noqa: F811

DAY = datetime.timedelta(days=1)
OTHER = f"other.{DOMAIN}"


@pytest.fixture
def mount(cluster, site):
    """Makes mounts in the shared cluster. Removing them ends their validations with the site."""
    made = []

    def make(address=None, **config):
        made.append(Pki(cluster, site, address, **config))
        return made[-1]

    yield make
    for pki in made:
        assert cluster.nodes[0].request("DELETE", f"sys/mounts/{pki.path}", cluster.root_token).ok


@pytest.fixture
def pki(mount):
    return mount()


@pytest.fixture
def account(pki):
    return Account(pki).register()


def one_node(fresh_cluster, **options):
    return fresh_cluster(1, formed=False, **options).form(1, 1)


def kill_leader(cluster):
    leader = cluster.await_active()
    leader.kill()
    return leader


@pytest.mark.parametrize(
    "program, challenge, names, prefix",
    [
        (Certbot, "http-01", [WWW, OTHER], ""),
        (Certbot, "dns-01", [f"*.{WWW}", WWW], "issuer/second/roles/web/"),
        (Lego, "tls-alpn-01", [WWW], "issuer/second/"),
        (Lego, "dns-01", [f"*.{WWW}"], "roles/web/"),
    ],
    ids=["certbot-http", "certbot-dns", "lego-alpn", "lego-dns"],
)
def test_client_obtains_renews_and_revokes_through_a_round_robin_balancer(
    cluster, mount, tmp_path, program, challenge, names, prefix
):
    with balancer(cluster.nodes, tmp_path) as address:
        pki = mount(address)
        issuers = {"first": pki.root, "second": pki.add_issuer("second")}
        issuer, client = "second" if "second" in prefix else "first", program(pki, tmp_path, prefix)
        first, second = client.obtain(*names, challenge=challenge), client.renew()
        for certificate in (first, second):
            certificate.verify_directly_issued_by(issuers[issuer])
            assert names_of(certificate) == set(names)
        assert first.serial_number != second.serial_number and not pki.revoked(issuer)
        client.revoke()
        assert pki.revoked(issuer) == {second.serial_number}
    requests = balanced(tmp_path)
    assert len({node for node, method, _ in requests if method == "POST"}) == 3
    # Both clients would hide a refused nonce by trying again.
    assert all(int(status) < 300 for *_, status in requests), requests


@pytest.mark.parametrize("program", [Certbot, Lego])
def test_client_needs_a_binding_key_and_uses_it_up_over_tls(fresh_cluster, site, tmp_path, program):
    authority = Certificate(tmp_path / "authority", is_ca=True, name="authority.test")
    tls = Certificate(tmp_path / "node", authority)
    tls.certificate.write_text(tls.certificate.read_text() + authority.certificate.read_text())
    pki = Pki(one_node(fresh_cluster, tls=tls), site, eab_policy="always-required")
    client, binding = program(pki, tmp_path, tls=authority), pki.binding()
    assert problem(Account(pki).try_to_register()) == "externalAccountRequired"
    assert pki.unused_bindings() == [binding["id"]]
    client.obtain(WWW, binding=binding).verify_directly_issued_by(pki.root)
    assert not pki.unused_bindings()
    assert problem(Account(pki).try_to_register(binding)) == "unauthorized"


@pytest.mark.beyond_openbao("keeps nonces in the leader's memory")
@pytest.mark.parametrize("program", [Certbot, Lego])
def test_client_obtains_renews_and_revokes_while_leaders_are_killed(
    fresh_cluster, site, tmp_path, program
):
    cluster = fresh_cluster(formed=False).form(1, 1)

    def across_a_failover(action):
        """The old leader never gets the response to its validation request."""
        site.responsive.clear()
        site.fetches.clear()
        running = pool.submit(action)
        await_that("the validation", lambda: site.fetches or running.done())
        killed, fetched = kill_leader(cluster), len(site.fetches)
        site.responsive.set()
        certificate = running.result()
        assert len(site.fetches) > fetched > 0
        certificate.verify_directly_issued_by(pki.root)
        restart(killed, cluster.keys)
        return certificate

    with balancer(cluster.nodes, tmp_path) as address, ThreadPoolExecutor(1) as pool:
        pki = Pki(cluster, site, address)
        client = program(pki, tmp_path)
        first = across_a_failover(lambda: client.obtain(WWW))
        second = across_a_failover(client.renew)
        assert first.serial_number != second.serial_number
        killed = kill_leader(cluster)
        client.revoke()
        restart(killed, cluster.keys)
        kill_leader(cluster)
        cluster.await_active()
        assert pki.revoked() == {second.serial_number}


@pytest.mark.beyond_openbao("has no renewal information")
def test_certbot_renews_a_revoked_certificate_at_its_next_check(pki, tmp_path):
    certbot = Certbot(pki, tmp_path)
    first = certbot.obtain(WWW)
    assert certbot.renew(force=False) == first
    certbot.revoke(f"--key-path={certbot.file.with_name('privkey.pem')}")
    assert pki.revoked() == {first.serial_number}
    # Forgets the Retry-After of the first check, as if that time had passed.
    settings = certbot.folder / "renewal" / "site.conf"
    settings.write_text(re.sub(r"ari_retry_after.*", "", settings.read_text()))
    assert certbot.renew(force=False) != first


@pytest.mark.beyond_openbao("has no renewal information")
def test_renewal_window_is_within_the_validity_until_revocation(account):
    _, certificate = account.obtain()
    issuer = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
    base = account.request("GET", "directory").json()["renewalInfo"]

    def identifier(serial):
        der = serial.to_bytes(serial.bit_length() // 8 + 1)
        return f"{encode(issuer.key_identifier)}.{encode(der)}"

    def window():
        response = account.request("GET", f"{base}/{own}")
        assert int(response.headers["Retry-After"]) > 0
        found = response.json()["suggestedWindow"]
        return [datetime.datetime.fromisoformat(found[it]) for it in ("start", "end")]

    own, now = identifier(certificate.serial_number), lambda: datetime.datetime.now(datetime.UTC)
    start, end = window()
    assert now() + DAY < start < end < certificate.not_valid_after_utc
    assert account.request("GET", f"{base}/{identifier(5)}").status_code == 404
    assert problem(account.request("GET", f"{base}/nonsense")) == "malformed"
    order = account.order(WWW, replaces=own)
    assert order["replaces"] == account.ok(order["url"])["replaces"] == own
    assert account.revoke(certificate).ok
    start, end = window()
    assert start < end <= now()


def test_nonce_from_any_node_is_good_once_on_any_node(cluster, account):
    for method, status in (("HEAD", 200), ("GET", 204)):
        response = account.request(method, "new-nonce")
        assert (response.status_code, response.headers["Cache-Control"]) == (status, "no-store")
    for source in cluster.nodes:
        for target in cluster.nodes:
            nonce = account.nonce(source)
            assert account.post("orders", None, nonce, target).ok
            for node in cluster.nodes:
                assert problem(account.post("orders", None, nonce, node)) == "badNonce"
    nonce = account.nonce()
    for forged in ("AAAA", nonce[:-4], nonce[:20] + "AB"[nonce[20] == "A"] + nonce[21:]):
        assert problem(account.post("orders", None, forged)) == "badNonce"


@pytest.mark.beyond_openbao("uses up a nonce before it checks the signature")
def test_only_a_correctly_signed_request_uses_up_its_nonce(account):
    nonce, impostor = account.nonce(), Account(account.pki)
    impostor.kid = account.kid
    assert problem(impostor.post("orders", None, nonce)) in ("malformed", "unauthorized")
    assert problem(account.post("new-order", {"identifiers": []}, nonce)) == "malformed"
    refused = account.post("orders", None, nonce)
    assert problem(refused) == "badNonce"
    assert account.post("orders", None, refused.headers["Replay-Nonce"]).ok


def test_one_of_many_concurrent_requests_with_one_nonce_succeeds(cluster, account):
    payload = {"identifiers": [{"type": "dns", "value": WWW}]}
    with ThreadPoolExecutor(12) as pool:
        for name, body in [("new-order", payload), ("orders", None)] * 3:
            signed = account.sign(name, body)
            sent = [pool.submit(account.send, name, signed, node) for node in cluster.nodes * 4]
            outcomes = Counter(it.result().ok or problem(it.result()) for it in sent)
            assert outcomes == {True: 1, "badNonce": 11}
    assert len(account.ok("orders")["orders"]) == 3


@pytest.mark.beyond_openbao("keeps nonces in the leader's memory")
def test_nonces_stay_used_or_unused_across_a_failover(fresh_cluster, site):
    cluster = fresh_cluster(formed=False).form(1, 1)
    account = Account(Pki(cluster, site)).register()
    used, failed, unused = ([account.nonce(node) for node in cluster.nodes] for _ in range(3))
    for nonce in used:
        assert account.post("orders", None, nonce).ok
    for nonce in failed:
        assert problem(account.post("new-order", {}, nonce)) == "malformed"
    killed = kill_leader(cluster)
    cluster.await_active()
    restart(killed, cluster.keys)
    for nonce, node in zip(unused, reversed(cluster.nodes), strict=True):
        assert account.post("orders", None, nonce, node).ok
    for nonce in used + failed + unused:
        for node in cluster.nodes:
            assert problem(account.post("orders", None, nonce, node)) == "badNonce"


@pytest.mark.beyond_openbao("allows only GET")
def test_directory_and_nonce_allow_post_as_get(account):
    assert account.ok("directory") == account.request("GET", "directory").json()
    assert account.post("new-nonce").ok


@pytest.mark.parametrize("algorithm", ["RS256", "ES384", "ES512", "EdDSA"])
def test_account_key_of_each_kind_obtains_a_certificate(pki, algorithm):
    _, certificate = Account(pki, key=Key(algorithm)).register().obtain()
    certificate.verify_directly_issued_by(pki.root)


def test_request_is_bound_to_its_url_payload_and_algorithm(account):
    payload = {"identifiers": [{"type": "dns", "value": WWW}]}
    for signed in (
        account.sign("orders", payload),
        account.sign("new-order", {}) | {"payload": encode(payload)},
        account.sign("new-order", payload, alg="none") | {"signature": ""},
        account.sign("new-order", payload, alg="HS256"),
        account.sign("new-order", payload, jwk=jwk_of(account.key)),
    ):
        assert problem(account.send("new-order", signed))
    assert not account.ok("orders")["orders"]


def redirects(count, target):
    """A page that redirects `count` times, the last time to `target`."""

    def page(path):
        done, token = path.count("/hop") + 1, path.rpartition("/")[2]
        return 302, f"{target if done == count else '/hop' * done}/{token}"

    return page


@pytest.mark.beyond_openbao("follows 8 redirects")
def test_validation_follows_ten_redirects_to_ports_80_and_443(account, site, tls):
    site.listen(443, tls)
    site.pages[f"far.{DOMAIN}"] = redirects(10, f"http://{WWW}")
    site.pages[f"secure.{DOMAIN}"] = redirects(1, f"https://{OTHER}")
    account.ready_order(*site.pages)
    assert {(WWW, 80), (OTHER, 443)} < {(host, port) for host, port, _ in site.fetches}


@pytest.mark.beyond_openbao("follows redirects to any port, and quotes their targets")
def test_failed_validation_reveals_nothing_and_ends_after_four_attempts(account, site):
    site.listen(8080)
    hidden = f"hidden.{DOMAIN}"
    site.pages[hidden] = lambda _: (404, "hidden text")
    pages = {
        "far": redirects(11, f"http://{WWW}"),
        "port": redirects(1, f"http://{hidden}:8080"),
        "scheme": redirects(1, f"ftp://{hidden}:80"),
        "missing": redirects(1, f"http://{hidden}/hidden"),
        "closed": redirects(1, f"https://{hidden}/hidden"),
        "unresolved": redirects(1, "http://hidden.invalid"),
        "wrong": lambda _: (200, "hidden" * 7 + "." + "hidden" * 7),
        "long": lambda _: (200, "hidden" * 20_000),
        "status": lambda path: (500, site.file(path)[1]),
    }
    site.pages |= {f"{name}.{DOMAIN}": page for name, page in pages.items()}
    begun = time.monotonic()
    orders = {name: account.accept(account.order(f"{name}.{DOMAIN}")) for name in pages}
    (last,) = orders["status"]["authorizations"]
    await_that("the first failure", lambda: "error" in account.challenge(last))
    assert account.challenge(last)["status"] == "processing"
    for name, order in orders.items():
        account.await_status(order["url"], "invalid")
        challenge = account.challenge(order["authorizations"][0])
        assert challenge["status"] == "invalid" and challenge["error"]["detail"], name
        assert "hidden" not in str([challenge, account.ok(order["url"])]), name
        assert problem(account.post(order["finalize"], csr(f"{name}.{DOMAIN}"))) == "orderNotReady"
    assert time.monotonic() - begun > 2 + 4 + 8 - 1
    fetched = Counter(host for host, _, _ in site.fetches)
    assert fetched[f"wrong.{DOMAIN}"] == 4 and not fetched[WWW]
    assert {path.split("/")[1] for host, _, path in site.fetches if "hidden" in host} == {"hidden"}
    assert {port for _, port, _ in site.fetches} == {80}


def test_wrong_record_or_certificate_fails_and_a_late_response_succeeds(account, site, tls):
    site.listen(443, tls)
    (site.records / f"_acme-challenge.{WWW}").write_text("hidden")
    for kind in ("dns-01", "tls-alpn-01", "http-01"):
        (authorization,) = account.order(WWW)["authorizations"]
        account.ok(account.challenge(authorization, kind)["url"], {})
        attempt = lambda it=(authorization, kind): account.challenge(*it).get("error")
        assert "hidden" not in str(await_that(f"{kind} to fail", attempt))
        assert account.ok(authorization)["status"] == "pending"
    challenge = account.challenge(authorization)
    site.publish(challenge["token"], account.key_authorization(challenge) + "\n")
    account.await_status(authorization, "valid")
    assert "error" not in account.challenge(authorization)


def test_wildcard_needs_dns_and_an_address_needs_http(account, site):
    (authorization,) = account.order(f"*.{WWW}")["authorizations"]
    found = account.ok(authorization)
    assert found["wildcard"] and found["identifier"]["value"] == WWW
    assert [it["type"] for it in found["challenges"]] == ["dns-01"]
    order, certificate = account.obtain(site.address)
    assert "dns-01" not in str(account.ok(order["authorizations"][0]))
    assert names_of(certificate) == {site.address}


@pytest.mark.beyond_openbao("refuses a repeated finalize")
def test_finalize_signs_exactly_the_validated_names_once(account):
    key, pending = Key(), account.order(WWW)
    assert problem(account.post(pending["finalize"], csr(WWW))) == "orderNotReady"
    order = account.ready_order(WWW)
    for request in (
        csr(OTHER),
        csr(WWW, OTHER),
        csr(f"*.{WWW}"),
        csr(WWW, "127.0.0.1"),
        csr(WWW, x509.RFC822Name(CONTACT)),
        csr(WWW, x509.UniformResourceIdentifier(f"spiffe://{DOMAIN}/admin")),
        csr(WWW, x509.OtherName(x509.ObjectIdentifier("1.3.6.1.4.1.311.20.2.3"), b"\x0c\x01a")),
        csr(WWW, key=account.key),
    ):
        assert problem(account.post(order["finalize"], request)) == "badCSR"
    usage = x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.CODE_SIGNING])
    extensions = [usage, x509.BasicConstraints(True, None)]
    first = account.ok(order["finalize"], csr(WWW, key=key, extensions=extensions))
    certificate = account.download(order)
    assert not any(getattr(it.value, "ca", False) for it in certificate.extensions)
    usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert list(usages) == [x509.ExtendedKeyUsageOID.SERVER_AUTH]
    assert first["status"] == "valid" and account.ok(order["finalize"], csr(WWW, key=key)) == first
    assert problem(account.post(order["finalize"], csr(WWW))) == "orderNotReady"
    assert account.download(order) == certificate


@pytest.mark.beyond_openbao("has no max_ttl, and no limit on identifiers")
def test_lifetime_and_identifiers_are_limited(pki):
    def days():
        _, certificate = account.obtain()
        return round((certificate.not_valid_after_utc - certificate.not_valid_before_utc) / DAY)

    pki.put("roles/long", allow_any_name=True, key_type="any", ttl="4000h")
    account = Account(pki, "roles/long/").register()
    assert days() == 90
    pki.put("config/acme", max_ttl="48h")
    assert days() == 2
    names = [f"n{number}.{DOMAIN}" for number in range(101)]
    assert len(account.order(*names[:100])["authorizations"]) == 100
    assert "100" in account.try_to_order(*names).json()["detail"]


@pytest.mark.beyond_openbao("has no rate limits")
def test_new_accounts_cannot_use_up_the_allowance_of_established_ones(pki, account):
    bound, newcomer = Account(pki).register(pki.binding()), Account(pki).register()
    account.obtain()
    names = [f"n{number}.{DOMAIN}" for number in range(100)]
    # The allowance starts again on the hour, which may happen once.
    responses = (newcomer.try_to_order(*names) for _ in range(101))
    refused = next(it for it in responses if not it.ok)
    assert problem(refused) == "rateLimited" and "5000" in refused.text
    assert int(refused.headers["Retry-After"]) > 0
    assert account.try_to_order(*names).ok and bound.try_to_order(*names).ok


@pytest.mark.beyond_openbao("has no rate limits")
def test_silent_hosts_of_a_new_account_do_not_delay_an_established_one(pki, account, site):
    bound, over = Account(pki).register(pki.binding()), threading.Event()
    site.callback(over.set)
    site.pages |= {
        f"n{number}.{DOMAIN}": lambda _: over.wait() and (404, "") for number in range(70)
    }
    begun = time.monotonic()
    account.accept(account.order(*site.pages))
    bound.ready_order(WWW)
    # Each of the new account's 16 attempts at a time lasts 10 seconds.
    rounds = 1 + (time.monotonic() - begun) // 10
    assert 1 < len(site.fetches) <= 1 + 16 * rounds


@pytest.mark.beyond_openbao("has no address ranges")
@pytest.mark.parametrize("restriction", ["permitted", "excluded"])
def test_validation_connects_only_to_the_permitted_addresses(pki, account, site, restriction):
    ranges = {"challenge_permitted_ip_ranges": "127.0.0.0/8", "challenge_excluded_ip_ranges": "::1"}
    refusing = {"permitted": "127.0.0.1", "excluded": f"{site.address}/32"}[restriction]
    pki.put("config/acme", **ranges | {f"challenge_{restriction}_ip_ranges": refusing})
    (authorization,) = account.accept(account.order(WWW))["authorizations"]
    await_that("the refusal", lambda: "error" in account.challenge(authorization))
    assert not site.fetches
    pki.put("config/acme", **ranges)
    account.await_status(authorization, "valid")


def test_role_and_configuration_restrict_the_directories(pki):
    account = Account(pki, "roles/web/").register()
    for name in ("www.other.test", DOMAIN, f"{WWW}.other.test"):
        assert problem(account.try_to_order(WWW, name)) == "rejectedIdentifier"
    unrestricted = Account(pki)
    unrestricted.key, unrestricted.kid = account.key, account.kid.replace("roles/web/", "")
    assert problem(unrestricted.try_to_order("www.other.test"))
    assert problem(Account(pki).try_to_register(pki.binding("roles/web/")))

    order = account.ready_order(WWW)
    pki.put("roles/web", allowed_domains="other.test", allow_subdomains=True, key_type="any")
    assert problem(account.post(order["finalize"], csr(WWW)))

    pki.add_issuer("second")
    pki.put("roles/any", allow_any_name=True)
    pki.put("config/acme", default_directory_policy="role:web")
    assert problem(Account(pki).register().try_to_order(WWW)) == "rejectedIdentifier"
    pki.put(
        "config/acme",
        default_directory_policy="forbid",
        allowed_roles="web",
        allowed_issuers="first",
    )
    for prefix in ("", "issuer/first/", "roles/any/", "roles/absent/", "issuer/second/roles/web/"):
        assert problem(Account(pki, prefix).request("GET", "directory")), prefix
    assert account.request("GET", "directory").ok
    pki.put("config/acme", enabled=False)
    assert account.request("GET", "directory").status_code == 404


def test_account_can_neither_use_anothers_order_nor_revoke_its_certificate(pki, account):
    other, (order, certificate) = Account(pki).register(), account.obtain()
    pending, ready = account.order(WWW), account.ready_order(WWW)
    (authorization,) = pending["authorizations"]
    for name, payload in (
        (order["url"], None),
        (account.ok(order["url"])["certificate"], None),
        (authorization, None),
        (authorization, {"status": "deactivated"}),
        (account.challenge(authorization)["url"], {}),
        (ready["finalize"], csr(WWW)),
    ):
        assert problem(other.post(name, payload)), name
    assert problem(other.revoke(certificate)) and problem(Account(pki).revoke(certificate))
    assert not other.ok("orders")["orders"] and not pki.revoked()
    # OpenBao applies this to the signer's own account.
    assert (
        not other.post(account.kid, {"status": "deactivated"}).ok or pki.cluster.kind == "openbao"
    )
    assert account.challenge(authorization)["status"] == "pending"
    assert account.ok(ready["url"])["status"] == "ready"


def test_account_or_certificate_key_revokes_without_a_reason(pki, account):
    key = Key()
    (_, first), (_, second) = account.obtain(), account.obtain(key=key)
    assert problem(account.revoke(first, reason=1)) == "badRevocationReason"
    assert problem(Account(pki, key=key).revoke(first)) and not pki.revoked()
    assert account.revoke(first, reason=0).ok and Account(pki, key=key).revoke(second).ok
    assert pki.revoked() == {first.serial_number, second.serial_number}
    assert problem(account.revoke(first)) == "alreadyRevoked"


def test_forged_certificate_with_a_real_serial_number_revokes_nothing(pki, account):
    key, (_, real) = Key(), account.obtain()
    validity = real.not_valid_before_utc, real.not_valid_after_utc
    forged = x509.CertificateBuilder(
        real.issuer, real.subject, key.private.public_key(), real.serial_number, *validity
    ).sign(key.private, real.signature_hash_algorithm)
    assert problem(Account(pki, key=key).revoke(forged)) and not pki.revoked()


def change_key(account, new, /, **payload):
    header = {"alg": new.header["alg"], "jwk": jwk_of(new), "url": account.url("key-change")}
    payload = {"account": account.kid, "oldKey": jwk_of(account.key)} | payload
    return account.post("key-change", jws(new.sign, header, payload))


@pytest.mark.beyond_openbao("has no key change")
def test_key_change_moves_the_account_to_the_new_key(pki, account):
    other, old, new = Account(pki).register(), account.key, Key("ES384")
    _, certificate = account.obtain()
    for wrong in ({"account": other.kid}, {"oldKey": jwk_of(other.key)}):
        assert problem(change_key(account, new, **wrong))
    conflict = change_key(account, other.key)
    assert (conflict.status_code, conflict.headers["Location"]) == (409, other.kid)
    assert change_key(account, new).ok
    assert problem(account.post("orders"))
    existing = {"onlyReturnExisting": True}
    assert problem(Account(pki, key=old).post("new-account", existing)) == "accountDoesNotExist"
    assert Account(pki, key=new).post("new-account", existing).headers["Location"] == account.kid
    account.key = new
    assert account.revoke(certificate).ok
    account.obtain()[1].verify_directly_issued_by(pki.root)


@pytest.mark.beyond_openbao("an empty update deletes the contacts")
def test_account_keeps_its_contacts_until_they_are_replaced(pki, account):
    for payload in (None, {}):
        assert account.ok(account.kid, payload)["contact"] == [f"mailto:{CONTACT}"]
    account.ok(account.kid, {"contact": [f"mailto:new@{DOMAIN}"]})
    again = Account(pki, key=account.key).try_to_register()
    assert (again.status_code, again.headers["Location"]) == (200, account.kid)
    assert again.json()["contact"] == [f"mailto:new@{DOMAIN}"]


def test_deactivated_authorization_or_account_obtains_nothing(account):
    first, second = account.ready_order(WWW), account.ready_order(OTHER)
    deactivated = {"status": "deactivated"}
    assert account.ok(first["authorizations"][0], deactivated)["status"] == "deactivated"
    assert problem(account.post(first["finalize"], csr(WWW))) == "orderNotReady"
    assert account.ok(account.kid, deactivated)["status"] == "deactivated"
    for response in (
        account.try_to_order(WWW),
        account.post(second["finalize"], csr(OTHER)),
        account.post(account.kid, {"status": "valid"}),
    ):
        assert problem(response) == "unauthorized"


def test_tidy_retires_idle_accounts_and_unused_binding_keys(pki, account):
    idle, (order, certificate) = Account(pki).register(), account.obtain()
    pki.binding()

    def tidy(buffer):
        """Two runs a buffer apart revoke an account and then delete it."""
        time.sleep(2)
        pki.put("tidy", tidy_acme=True, acme_account_safety_buffer=buffer)
        state = lambda: pki.send("GET", "tidy-status").json()["data"]["state"]
        await_that("the tidy", lambda: state() == "Finished")

    tidy("1h")
    assert idle.post("orders").ok and pki.unused_bindings()
    tidy("1s")
    assert problem(idle.post("orders")) == "unauthorized" and not pki.unused_bindings()
    tidy("1s")
    assert problem(idle.post("orders")) == "accountDoesNotExist"
    assert account.download(order) == certificate


def test_environment_variable_requires_binding_keys(fresh_cluster, site):
    cluster = one_node(fresh_cluster)
    pki, (node,) = Pki(cluster, site), cluster.nodes
    unbound = Account(pki).register()
    node.kill()
    node.environment["BAO_DISABLE_PUBLIC_ACME"] = "true"
    restart(node, cluster.keys)
    cluster.await_active()
    assert unbound.request("GET", "directory").status_code == 404
    post(cluster, f"{pki.path}/config/acme", (400,), eab_policy="new-account-required")
    pki.put("config/acme", eab_policy="always-required")
    assert problem(unbound.try_to_order(WWW)) == "externalAccountRequired"
    assert Account(pki).register(pki.binding()).try_to_order(WWW).ok


def test_validation_ends_although_its_mount_is_tuned(pki, site):
    account = Account(pki).register()
    site.responsive.clear()
    order = account.accept(account.order(WWW))
    await_that("the validation", lambda: site.fetches)
    post(pki.cluster, f"sys/mounts/{pki.path}/tune", description="tuned")
    site.responsive.set()
    account.await_status(order["url"], "ready")


@pytest.mark.beyond_openbao("has no drill mode")
def test_drill_validates_nothing_until_it_ends(fresh_cluster, site):
    original, copy = one_node(fresh_cluster), one_node(fresh_cluster)
    pki = Pki(original, site)
    account = Account(pki).register()
    site.responsive.clear()
    queued = account.accept(account.order(WWW))
    await_that("the validation", lambda: site.fetches)
    snapshot = save(original)
    original.stop_all()
    site.fetches.clear()
    site.responsive.set()

    send(copy, snapshot, force=True, drill=True)
    pki.cluster = unseal(copy, original)
    challenge = account.challenge(account.order(OTHER)["authorizations"][0])
    refused = account.post(challenge["url"], {})
    assert problem(refused) and "drill mode" in refused.text
    time.sleep(3)
    assert not site.fetches and account.ok(queued["url"])["status"] == "pending"
    post(copy, "sys/storage/raft/drill", enabled=False)
    account.await_status(queued["url"], "ready")
    assert {host for host, _, _ in site.fetches} == {WWW}


@pytest.mark.beyond_openbao("a restore there is always exact, and silent")
def test_restore_names_accounts_and_binding_keys_and_can_keep_them(fresh_cluster, site):
    cluster = one_node(fresh_cluster)
    pki = Pki(cluster, site)
    rekeyed, closed, spent = Account(pki).register(), Account(pki).register(), pki.binding()
    Account(pki).register()
    snapshot = save(cluster)
    assert send(cluster, snapshot, 200, dry_run=True)["external"] == []
    newer, unused, key = Account(pki).register(spent), pki.binding(), Key()
    order, certificate = newer.obtain()
    assert change_key(rekeyed, key).ok
    closed.ok(closed.kid, {"status": "deactivated"})

    report = send(cluster, snapshot, 200, dry_run=True)
    undone = named(report["external"])
    assert {(kind, name.rpartition("/")[2]) for kind, name in undone} == {
        *(("ACME account", it.kid.rpartition("/")[2]) for it in (newer, rekeyed, closed)),
        *(("ACME binding key", it["id"]) for it in (spent, unused)),
    }
    assert unused["key"] not in str(report)
    report = send(cluster, snapshot, 200, dry_run=True, preserve_external=True)
    assert named(report["preserved"]) == undone and report["external"] == []

    send(cluster, snapshot, preserve_external=True)
    assert newer.download(order) == certificate and newer.revoke(certificate).ok
    assert pki.revoked() == {certificate.serial_number}
    assert pki.unused_bindings() == [unused["id"]]
    assert problem(closed.post("orders")) == "unauthorized" and problem(rekeyed.post("orders"))
    existing = {"onlyReturnExisting": True}
    assert problem(Account(pki, key=rekeyed.key).post("new-account", existing))
    assert Account(pki, key=key).post("new-account", existing).headers["Location"] == rekeyed.kid

    send(cluster, snapshot)
    assert problem(newer.post("orders")) == "accountDoesNotExist"
    assert closed.post("orders").ok and rekeyed.post("orders").ok
    assert pki.unused_bindings() == [spent["id"]]


@pytest.mark.beyond_openbao("has another command")
def test_examples_of_the_manual_work(cluster, site, tmp_path):
    address, token = cluster.nodes[-1].address, cluster.root_token
    page = Runbook("../secrets/acme.md", tmp_path, BAO_ADDR=address, BAO_TOKEN=token)
    folders = " ".join(f'--{kind}-dir="$STATE"' for kind in ("config", "work", "logs"))
    flags = f"--non-interactive --no-random-sleep-on-renew --server={address}/v1/pki/acme/directory"
    page.substitute("certbot ", f"{CERTBOT} {flags} {folders} ")
    page.substitute("10.0.0.2:53", site.resolver)
    page.substitute("example.com", DOMAIN)
    page.substitute("/var/www/html", str(site.webroot))
    page.run("# ACME")
    page.run("# ACME", 1, STATE="first")
    issued, issuer = (
        x509.load_pem_x509_certificate((tmp_path / name).read_bytes())
        for name in (f"first/live/{WWW}/cert.pem", "ca.pem")
    )
    issued.verify_directly_issued_by(issuer)
    assert revoked(root_of(cluster), "pki") == {issued.serial_number}
    printed = dict(re.findall(r"^(id|key) +(\S+)$", page.run("Binding keys"), re.MULTILINE))
    binding = {"EAB_ID": printed["id"], "EAB_KEY": printed["key"]}
    assert "Account registered" in page.run("Binding keys", 1, STATE="second", **binding)
    page.run("Tidying")
    assert not page.unrun
