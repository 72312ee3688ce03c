"""The PKI engine, checked by OpenSSL and compared with OpenBao."""

import base64
import datetime
import os
import random
import subprocess
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from certificates import Certificate
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509 import ocsp
from sessions import Session, mount, root_of
from waiting import await_that


def openssl(*arguments, cwd, code=0):
    done = subprocess.run(
        ["openssl", *arguments], cwd=cwd, capture_output=True, text=True, check=False
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def authority(root, **settings):
    path = mount(root, "pki", max_lease_ttl="8760h")
    made = root.put(
        f"{path}/root/generate/internal",
        common_name="Root",
        ttl="8760h",
        **{"key_type": "ec"} | settings,
    )
    root.put(f"{path}/roles/any", allow_any_name=True, key_type="ec", ttl="1h")
    return path, made["certificate"]


def revoked(session, path):
    crl = x509.load_der_x509_crl(Session(session.node, "").send("GET", f"{path}/crl").content)
    return {entry.serial_number for entry in crl}


def number(issued):
    return int(issued["serial_number"].replace(":", ""), 16)


@pytest.mark.parametrize(
    "key",
    [
        {"key_type": "rsa"},
        {"key_type": "rsa", "use_pss": True},
        {"key_bits": 384},
        {"key_type": "ed25519"},
    ],
    ids=str,
)
def test_openssl_verifies_a_chain_and_learns_of_its_revocation(cluster, tmp_path, key):
    root = root_of(cluster)
    (top, anchor), path = authority(root, **key), mount(root, "pki")
    request = root.put(
        f"{path}/intermediate/generate/internal", common_name="Issuing", **{"key_type": "ec"} | key
    )
    signed = root.put(
        f"{top}/root/sign-intermediate",
        csr=request["csr"],
        ttl="100h",
        permitted_dns_domains="example.com",
    )
    root.put(f"{path}/intermediate/set-signed", certificate=f"{signed['certificate']}\n{anchor}")
    root.put(
        f"{path}/roles/web",
        allowed_domains="example.com",
        allow_subdomains=True,
        key_type="ec",
        ttl="1h",
    )
    issued = root.put(f"{path}/issue/web", common_name="a.example.com")
    assert issued["ca_chain"] == [signed["certificate"], anchor]
    tokenless = Session(root.node, "")
    (tmp_path / "root").write_text(tokenless.send("GET", f"{top}/ca/pem").text)
    (tmp_path / "issuer").write_text(tokenless.send("GET", f"{path}/ca/pem").text)
    (tmp_path / "leaf").write_text(issued["certificate"])

    def check(code, status):
        (tmp_path / "crl").write_text(tokenless.send("GET", f"{path}/crl/pem").text)
        strict = (
            "-x509_strict -purpose sslserver -verify_hostname a.example.com -crl_check -CRLfile crl"
        )
        openssl(
            *f"verify {strict} -CAfile root -untrusted issuer leaf".split(), cwd=tmp_path, code=code
        )
        # OpenBao's OCSP library cannot sign with Ed25519.
        if cluster.kind == "holdfast" or key.get("key_type") != "ed25519":
            ask = "ocsp -no_nonce -CAfile root -verify_other issuer -issuer issuer -cert leaf -url"
            said = openssl(*ask.split(), f"{root.node.address}/v1/{path}/ocsp", cwd=tmp_path)
            assert "Response verify OK" in said and f"leaf: {status}" in said

    check(0, "good")
    root.put(f"{path}/revoke", serial_number=issued["serial_number"])
    check(2, "revoked")


def test_every_node_serves_a_revocation_in_its_next_crl(cluster):
    sessions = [root_of(cluster, index) for index in range(3)]
    path, _ = authority(sessions[0])
    for turn in range(9):
        issued = sessions[turn % 3].put(f"{path}/issue/any", common_name="a")
        assert (
            sessions[turn // 3].get(f"{path}/cert/{issued['serial_number']}")["revocation_time"]
            == 0
        )
        sessions[turn % 3].put(f"{path}/revoke", serial_number=issued["serial_number"])
        assert number(issued) in revoked(sessions[turn // 3], path)


def test_each_issuer_signs_for_its_roles_and_has_its_own_crl(cluster):
    root = root_of(cluster)
    path, first = authority(root, issuer_name="first")
    second = root.put(
        f"{path}/root/rotate/internal", common_name="Next", issuer_name="second", key_type="ec"
    )
    root.put(
        f"{path}/roles/next", allow_any_name=True, key_type="ec", ttl="1h", issuer_ref="second"
    )
    old, new = (root.put(f"{path}/issue/{role}", common_name="a") for role in ("any", "next"))
    assert (old["issuing_ca"], new["issuing_ca"]) == (first, second["certificate"])
    root.put(
        f"{path}/revoke-with-key", certificate=new["certificate"], private_key=new["private_key"]
    )
    assert revoked(root, path) == set()
    root.put(f"{path}/root/replace", default="second")
    assert revoked(root, path) == {number(new)}
    assert root.status("DELETE", f"{path}/key/{second['key_id']}") == 400
    root.put(f"{path}/issuer/first", issuer_name="first", usage="read-only")
    assert root.status("PUT", f"{path}/issuer/first/issue/any", {"common_name": "a"}) >= 400


def test_lease_revokes_and_tidy_removes_what_has_expired(cluster):
    root = root_of(cluster)
    path, _ = authority(root)
    for name in ("generate_lease", "no_store"):
        root.put(
            f"{path}/roles/{name}", allow_any_name=True, key_type="ec", ttl="1h", **{name: True}
        )
    leased = root.send("PUT", f"{path}/issue/generate_lease", {"common_name": "a"}).json()
    root.put("sys/leases/revoke", lease_id=leased["lease_id"], sync=True)
    assert revoked(root, path) == {number(leased["data"])}
    kept = root.ok("LIST", f"{path}/certs")["keys"]
    root.put(f"{path}/issue/no_store", common_name="a")
    root.put(f"{path}/issue/any", common_name="a", ttl="1s")
    assert len(root.ok("LIST", f"{path}/certs")["keys"]) == len(kept) + 1

    def is_tidied():
        root.put(f"{path}/tidy", tidy_cert_store=True, tidy_revoked_certs=True, safety_buffer="1s")
        return root.ok("LIST", f"{path}/certs")["keys"] == kept

    await_that("the expired certificate to be removed", is_tidied)
    assert revoked(root, path) == {number(leased["data"])}


def foreign(root, tmp_path):
    """A mount with an imported CA, and a function that makes its certificates elsewhere."""
    signs_certificates_and_crls = x509.KeyUsage(*[False] * 5, True, True, False, False)
    ca = Certificate(tmp_path / "ca", is_ca=True, more=[(signs_certificates_and_crls, True)])
    path = mount(root, "pki")
    root.put(f"{path}/config/ca", pem_bundle=ca.key.read_text() + ca.certificate.read_text())

    def make(serial, year=2020, subject=ca.subject):
        times = datetime.datetime(year, 1, 1, tzinfo=datetime.UTC), ca.signed.not_valid_after_utc
        builder = x509.CertificateBuilder(
            ca.subject, subject, ca.private.public_key(), serial, *times
        )
        return (
            builder.sign(ca.private, hashes.SHA256())
            .public_bytes(serialization.Encoding.PEM)
            .decode()
        )

    return path, make


def test_certificate_with_a_long_serial_or_an_early_start_can_be_revoked(cluster, tmp_path):
    root = root_of(cluster)
    path, make = foreign(root, tmp_path)
    for certificate in (make(2**160 - 1), make(7, year=1969)):
        root.put(f"{path}/revoke", certificate=certificate)
    assert revoked(root, path) == {2**160 - 1, 7}


@pytest.mark.beyond_openbao("parses it quickly, and stores a CRL in one entry")
def test_costly_certificate_is_refused_and_a_large_crl_is_served(fresh_cluster, tmp_path):
    cluster = fresh_cluster(2, max_entry_size=160_000)
    root = root_of(cluster, 0)
    path, make = foreign(root, tmp_path)
    units = [x509.NameAttribute(x509.NameOID.ORGANIZATIONAL_UNIT_NAME, str(n)) for n in range(99)]
    costly = make(1, subject=x509.Name([x509.RelativeDistinguishedName(units)]))
    assert "too many" in root.send("PUT", f"{path}/revoke", {"certificate": costly}).text
    serials = {2**158 + n for n in range(4500)}
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda serial: root.put(f"{path}/revoke", certificate=make(serial)), serials))
    assert revoked(root, path) == revoked(root_of(cluster), path) == serials


@pytest.mark.beyond_openbao("has CEL")
def test_error_names_what_is_not_supported(cluster):
    answer = root_of(cluster).send("PUT", f"{mount(root_of(cluster), 'pki')}/cel/roles/a", {})
    assert answer.status_code == 400 and "CEL" in answer.text


NAMES = [
    "example.com",
    "a.example.com",
    "b.a.example.com",
    "*.example.com",
    "a*.example.com",
    "*.*.example.com",
    "A.Example.COM",
    "a.example.com.",
    "aexample.com",
    "example.com.evil.org",
    "evil.org",
    "localhost",
    "a.localhost",
    "localdomain",
    "me@example.com",
    "me@a.example.com",
    "me@evil.org",
    "me@x@example.com",
    "*@example.com",
    "*",
    "-a.example.com",
    "a_b.example.com",
    "bücher.example.com",
    "xn--bcher-kva.example.com",
    "a..example.com",
    ".example.com",
    "10.0.0.1",
    "ftp1.example.org",
] + ["", "Jane Doe", "a b.example.com"]
FLAGS = [
    "allow_localhost",
    "allow_bare_domains",
    "allow_subdomains",
    "allow_glob_domains",
    "allow_any_name",
    "allow_wildcard_certificates",
    "enforce_hostnames",
    "allow_ip_sans",
    "require_cn",
    "use_csr_common_name",
    "use_csr_sans",
    "server_flag",
    "client_flag",
    "code_signing_flag",
    "email_protection_flag",
    "basic_constraints_valid_for_non_ca",
]
ROLE = {name: [True, False] for name in FLAGS} | {
    "allowed_domains": [
        "example.com",
        "*.example.com",
        "ftp*.example.org,Example.com",
        "",
        "me@example.com",
    ],
    "allowed_ip_sans_cidr": ["10.0.0.0/8", "::/0"],
    "allowed_uri_sans": ["spiffe://a/*", "*"],
    "allowed_other_sans": ["*", "1.2.3;UTF8:a*"],
    "allowed_serial_numbers": ["1*"],
    "allowed_user_ids": ["u*", "*"],
    "cn_validations": ["disabled", "email", "hostname"],
    "key_usage": ["", "DigitalSignature", "CertSign,ContentCommitment"],
    "ext_key_usage": ["TimeStamping", "ServerAuth,Any"],
    "ext_key_usage_oids": ["1.2.3.4", "1.3.128.16500.2097152"],
    "policy_identifiers": ["1.2.3.5"],
    "ou": ["b,a"],
    "organization": ["Ünion"],
    "country": ["NZ"],
    "key_bits": [256, 384],
    "max_ttl": ["2h"],
    "not_after_bound": ["forbid", "ttl-limited", "2001-01-01T00:00:00Z"],
    "not_before_bound": ["forbid", "duration"],
}
REQUEST = {
    "ip_sans": ["10.1.2.3", "192.0.2.1,::1", "x"],
    "uri_sans": ["spiffe://a/b", "spiffe://b/a"],
    "other_sans": ["1.2.3;UTF8:ab", "1.2.3;UTF8:b", "1.2.4;UTF8:a"],
    "serial_number": ["12", "21"],
    "user_ids": ["u1", "v,u"],
    "exclude_cn_from_sans": [True],
    "ttl": ["10m", "5h", "99999h"],
    "not_after": ["2200-01-01T00:00:00Z", "2002-01-01T00:00:00Z"],
    "not_before": ["2020-01-01T00:00:00Z"],
}


def some(rng, choices, share):
    return {name: rng.choice(values) for name, values in choices.items() if rng.random() < share}


def signing_request(rng, names):
    subject = [
        x509.NameAttribute(x509.NameOID.COMMON_NAME, name) for name in rng.sample(names, 1) if name
    ]
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name(subject))
    if hosts := [
        x509.DNSName(name) for name in rng.sample(names, rng.randrange(2)) if name.isascii()
    ]:
        hosts += [x509.UniformResourceIdentifier("spiffe://b/a")] * (rng.random() < 0.2)
        request = request.add_extension(x509.SubjectAlternativeName(hosts), critical=False)
    if rng.random() < 0.3:
        request = request.add_extension(x509.BasicConstraints(True, None), critical=True)
    key = ec.generate_private_key(rng.choice([ec.SECP256R1, ec.SECP384R1])())
    return request.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def hosts_of(csr):
    values = [it.value for it in x509.load_pem_x509_csr(csr.encode()).extensions]
    lists = [it for it in values if isinstance(it, x509.SubjectAlternativeName)]
    return [host for it in lists for host in it.get_values_for_type(x509.DNSName)]


def content(answer):
    """What a certificate asserts, without its keys."""
    certificate = x509.load_pem_x509_certificate(answer.json()["data"]["certificate"].encode())
    lifetime = certificate.not_valid_after_utc - certificate.not_valid_before_utc
    found = {
        "subject": certificate.subject.rfc4514_string(),
        "seconds": lifetime.total_seconds(),
    }
    for extension in certificate.extensions:
        value = extension.value
        if isinstance(value, x509.SubjectAlternativeName | x509.ExtendedKeyUsage):
            value = sorted(map(repr, value))
        if not isinstance(value, x509.SubjectKeyIdentifier | x509.AuthorityKeyIdentifier):
            found[extension.oid.dotted_string] = (extension.critical, value)
    return found


def test_random_roles_issue_nothing_that_openbao_refuses(cluster, fresh_cluster):
    servers = [root_of(it, 0) for it in (cluster, fresh_cluster(1, kind="openbao"))]
    paths = [authority(root)[0] for root in servers]
    counts, differences = Counter(), {}

    def both(route, body):
        return [
            root.send("PUT", f"{path}/{route}", body)
            for root, path in zip(servers, paths, strict=True)
        ]

    seeds = range(*map(int, os.environ.get("DIFFERENTIAL_SEEDS", "0..15").split("..")))
    # These two put an empty host name into a CSR.
    for seed in [*seeds, 772, 952]:
        rng = random.Random(seed)
        role = {"allowed_domains": "example.com", "allow_subdomains": True} | some(rng, ROLE, 0.3)
        ours, theirs = both("roles/r", {"key_type": "ec", "ttl": "1h"} | role)
        assert ours.json()["data"] == theirs.json()["data"], (seed, role)
        for _ in range(25):
            names = NAMES if rng.random() < 0.6 else NAMES[:4]
            body = {"common_name": rng.choice(names)} | some(
                rng, REQUEST | {"alt_names": names}, 0.08
            )
            route = rng.choices(["issue/r", "sign/r", "sign-verbatim/r"], [6, 3, 1])[0]
            csr = {} if route == "issue/r" else {"csr": signing_request(rng, names)}
            begun = time.monotonic()
            ours, theirs = both(route, body | csr)
            elapsed = time.monotonic() - begun
            counts[ours.ok, theirs.ok] += 1
            seen = [
                content(it) if ours.ok and theirs.ok else it.status_code for it in (ours, theirs)
            ]
            if ours.ok and theirs.ok:
                # The servers read the clock at different moments, and truncate to seconds.
                seen[1]["seconds"] = pytest.approx(seen[1]["seconds"], abs=elapsed + 2)
            # OpenBao issues a certificate that ends before it begins. It also stops checking
            # at an empty host name, and copies one when it signs verbatim.
            has_empty = csr and "" in hosts_of(csr["csr"])
            is_stricter = "Not Before is not earlier" in ours.text or (
                has_empty and ("subject alternate name" in ours.text or "verbatim" in route)
            )
            if seen[0] != seen[1] and not is_stricter:
                errors = [it.json().get("errors") for it in (ours, theirs)]
                if ours.ok and theirs.ok:
                    seen = [
                        [it for it in one.items() if it not in other.items()]
                        for one, other in (seen, seen[::-1])
                    ]
                differences[str(errors)[:60]] = (
                    f"seed {seed}: {seen} {errors}\n{route} {body}\n{role}"
                )
    print(counts)
    assert not differences, "\n".join(differences.values())
    assert min(counts[True, True], counts[False, False]) > counts.total() / 10


@pytest.mark.beyond_openbao("restores differently")
def test_issuer_that_a_restore_removes_during_signing_stores_nothing(fresh_cluster):
    cluster = fresh_cluster(size=1)
    root = root_of(cluster)
    path = mount(root, "pki")
    empty = root.snapshot()
    root.put(f"{path}/root/generate/internal", common_name="Root", ttl="2h", key_type="ec")
    root.put(f"{path}/roles/slow", allow_any_name=True, key_bits=4096, ttl="1h")
    request = ("PUT", f"{path}/issue/slow", {"common_name": "a"})
    with ThreadPoolExecutor() as pool:
        issued = [pool.submit(root_of(cluster).status, *request) for _ in range(4)]
        await_that("a certificate", lambda: any(each.done() for each in issued))
        assert root.node.request("POST", "sys/storage/raft/snapshot", root.token, data=empty).ok
    assert root.status("LIST", f"{path}/certs") == 404


@pytest.mark.beyond_openbao("redirects to a path without the second slash")
@pytest.mark.parametrize("separator", ["/", "//"])
def test_ocsp_request_in_the_path_may_have_unescaped_slashes(cluster, separator):
    root = root_of(cluster)
    path, pem = authority(root)
    issuer = x509.load_pem_x509_certificate(pem.encode())
    builder = ocsp.OCSPRequestBuilder().add_certificate(issuer, issuer, hashes.SHA256())
    request = builder.add_extension(x509.OCSPNonce(b"\xff" * 16), False).build()
    text = base64.b64encode(request.public_bytes(serialization.Encoding.DER)).decode()
    assert "//" in text
    for node in cluster.nodes:
        response = node.request("GET", f"{path}/ocsp{separator}{text}")
        status = ocsp.load_der_ocsp_response(response.content).certificate_status
        assert status == ocsp.OCSPCertStatus.GOOD
