"""The SSH engine, checked by OpenSSH's sshd, ssh and ssh-keygen."""

import time

import hvac
import pytest
from outside import named, send
from servers import Bao
from sessions import Session, mount, root_of
from sshd import (
    ROLE,
    authority,
    blob,
    content,
    keygen,
    krl,
    new_key,
    recording,
    serving,
    user_of,
    verdicts,
)
from waiting import await_that

revokes = pytest.mark.beyond_openbao("has no revocation")
KEYS = [("rsa", 2048), ("ec", 256), ("ec", 384), ("ec", 521), ("ed25519", 0)]


@pytest.fixture(scope="module")
def sshd():
    with serving() as sshd:
        yield sshd


@pytest.fixture
def root(cluster):
    return root_of(cluster)


@pytest.fixture
def key(tmp_path):
    """The file of a user's private key."""
    new_key(tmp_path / "id")
    return tmp_path / "id"


def sign(session, path, key, role="any", **fields):
    public_key = key.with_suffix(".pub").read_text()
    return session.put(f"{path}/sign/{role}", public_key=public_key, **fields)


def refusal(session, route, **fields):
    answer = session.send("PUT", route, fields)
    assert answer.status_code == 400, answer.text
    return " ".join(answer.json()["errors"])


def test_sshd_admits_only_a_valid_certificate_for_its_principal(root, sshd, key):
    path, public_key = authority(root)
    assert Session(root.node, "").send("GET", f"{path}/public_key").text == public_key
    sshd.trust(public_key)
    brief = sign(root, path, key, ttl="1s")
    assert "Permission denied" in sshd.login(key)
    assert sshd.login(key, sign(root, path, key)) == "admitted"
    assert sshd.login(key, sign(root, path, key, valid_principals="bob,alice")) == "admitted"
    other = sign(root, path, key, valid_principals="bob")
    assert "not a listed principal" in sshd.login(key, other)
    assert "Permission denied" in sshd.login(key, sign(root, authority(root)[0], key))
    await_that("the expiry", lambda: content(brief)["valid_before"] + 1 < time.time())
    assert "expired" in sshd.login(key, brief)


def test_critical_options_of_a_request_replace_the_defaults(root, sshd, key):
    path, public_key = authority(root)
    sshd.trust(public_key)
    elsewhere = {"default_critical_options": {"source-address": "192.0.2.0/24"}}
    root.put(f"{path}/roles/any", **ROLE, default_user="alice", **elsewhere)
    assert "not from a permitted" in sshd.login(key, sign(root, path, key))
    here = sign(root, path, key, critical_options={"source-address": "127.0.0.0/8"})
    assert sshd.login(key, here) == "admitted"
    # The manual's way to make the defaults binding.
    elsewhere["allowed_critical_options"] = "none"
    root.put(f"{path}/roles/any", **ROLE, default_user="alice", **elsewhere)
    body = {"public_key": public_key, "critical_options": {"force-command": "true"}}
    assert "force-command" in refusal(root, f"{path}/sign/any", **body)
    assert "not supported" in sshd.login(key, sign(root, path, key, critical_options={"none": ""}))


@pytest.mark.parametrize("key_type, bits", KEYS)
def test_generated_authority_and_issued_key_work(root, sshd, tmp_path, key_type, bits):
    path, public_key = authority(root, key_type=key_type, key_bits=bits)
    sshd.trust(public_key)
    issued = root.put(f"{path}/issue/any", key_type=key_type, key_bits=bits)
    key = tmp_path / "issued"
    key.touch(0o600)
    key.write_text(issued["private_key"])
    assert issued["private_key_type"] == key_type
    assert keygen("-l", "-f", key).split()[0] == str(bits or 256)
    assert sshd.login(key, issued) == "admitted"


@pytest.mark.parametrize("key_type, bits", KEYS)
def test_authority_from_ssh_keygen_signs(root, sshd, key, tmp_path, key_type, bits):
    file, path = tmp_path / "ca", authority(root)[0]
    size = ["-b", bits] if bits else []
    public_key = new_key(file, "-t", {"ec": "ecdsa"}.get(key_type, key_type), *size)
    sshd.trust(public_key)
    # ssh-keygen writes an Ed25519 key only in its own format, which it calls RFC4716.
    for form in ["RFC4716"] if key_type == "ed25519" else ["RFC4716", "PEM", "PKCS8"]:
        keygen("-p", "-N", "", "-m", form, "-f", file)
        root.ok("DELETE", f"{path}/config/ca")
        root.put(f"{path}/config/ca", private_key=file.read_text(), public_key=public_key)
        assert sshd.login(key, sign(root, path, key)) == "admitted", form


@pytest.mark.beyond_openbao("does not compare the two keys, and signs with SHA-1")
def test_unusable_authority_is_refused_and_sha_1_is_replaced(root, sshd, key, tmp_path):
    path, public_key = authority(root, key_type="rsa", key_bits=2048)
    pair = {"private_key": key.read_text(), "public_key": public_key}
    assert "does not belong" in refusal(root, f"{path}/config/ca", **pair)
    locked = tmp_path / "locked"
    pair["public_key"] = new_key(locked, "-t", "ed25519", "-a", "1", "-N", "passphrase")
    pair["private_key"] = locked.read_text()
    assert "passphrase" in refusal(root, f"{path}/config/ca", **pair)
    sshd.trust(public_key)
    for asked, used in [("ssh-rsa", "rsa-sha2-256"), ("rsa-sha2-512", "rsa-sha2-512")]:
        root.put(f"{path}/roles/any", **ROLE, default_user="alice", algorithm_signer=asked)
        answer = root.send("PUT", f"{path}/sign/any", {"public_key": public_key}).json()
        assert content(answer["data"])["signature"] == used
        assert ("SHA-1" in str(answer["warnings"])) == (asked != used)
        assert sshd.login(key, sign(root, path, key)) == "admitted"


def test_ssh_accepts_a_host_certificate_only_for_its_name(root, key):
    path, public_key = authority(root)
    hosts = {"allow_host_certificates": True, "allow_subdomains": True}
    root.put(f"{path}/roles/host", key_type="ca", allowed_domains="example.com", **hosts)

    def certify(host_key):
        body = {"public_key": host_key, "cert_type": "host"}
        assert "not a valid value" in refusal(
            root, f"{path}/sign/host", **body, valid_principals="a.example.org"
        )
        return root.put(f"{path}/sign/host", **body, valid_principals="a.example.com")["signed_key"]

    with serving(certify) as sshd:
        sshd.trust(public_key)
        sshd.known_hosts.write_text(f"@cert-authority *.example.com {public_key}")
        signed = sign(root, path, key)
        assert sshd.login(key, signed, "-oHostKeyAlias=a.example.com") == "admitted"
        assert "not a listed principal" in sshd.login(key, signed, "-oHostKeyAlias=b.example.com")


@revokes
@pytest.mark.parametrize("way", ["hexadecimal", "decimal", "key_id", "signed_key"])
def test_sshd_refuses_a_revoked_certificate(root, sshd, key, way):
    path, public_key = authority(root)
    recording(root, path)
    kept = sign(root, path, key, "recorded", key_id="desktop")
    role, fields = ("any", {}) if way == "signed_key" else ("recorded", {"key_id": "laptop"})
    signed = sign(root, path, key, role, **fields)
    sshd.trust(public_key, krl(root.node, path))
    assert sshd.login(key, signed) == "admitted"
    logged = sshd.log.read_text().rpartition("(serial ")[2].partition(")")[0]
    body = {
        "hexadecimal": {"serial_number": signed["serial_number"]},
        "decimal": {"serial_number": logged},
        "key_id": fields,
        "signed_key": {"signed_key": signed["signed_key"]},
    }[way]
    serials = [signed["serial_number"].zfill(16)]
    for _ in range(2):
        assert root.put(f"{path}/revoke", **body)["serial_numbers"] == serials
    assert root.ok("LIST", f"{path}/certs/revoked")["keys"] == serials
    sshd.trust(public_key, krl(root.node, path))
    assert "revoked by file" in sshd.login(key, signed)
    assert sshd.login(key, kept) == "admitted"


@revokes
def test_every_node_serves_a_revocation_in_its_next_list(cluster, key, tmp_path):
    sessions = [root_of(cluster, index) for index in range(3)]
    path, _ = authority(sessions[0])
    recording(sessions[0], path)
    signed = [sign(sessions[turn % 3], path, key, "recorded") for turn in range(9)]
    for turn, each in enumerate(signed):
        record = f"{path}/cert/{each['serial_number']}"
        assert sessions[turn // 3].get(record)["revocation_time"] == 0
        sessions[turn % 3].put(f"{path}/revoke", serial_number=each["serial_number"])
        (listed,) = {krl(cluster.nodes[(turn // 3 + it) % 3], path) for it in range(3)}
        assert verdicts(listed, signed, tmp_path) == [number <= turn for number in range(9)]
        assert sessions[turn // 3].get(record)["revocation_time"] > 0


@revokes
def test_key_id_revokes_all_its_certificates_even_of_a_deleted_issuer(root, key, tmp_path):
    path, _ = authority(root)
    recording(root, path)
    old = sign(root, path, key, "recorded", key_id="laptop")
    root.ok("DELETE", f"{path}/config/ca")
    root.put(f"{path}/config/ca", key_type="ec")
    # More than one transaction revokes.
    signed = [old] + [sign(root, path, key, "recorded", key_id="laptop") for _ in range(130)]
    assert len(root.put(f"{path}/revoke", key_id="laptop")["serial_numbers"]) == len(signed)
    later = sign(root, path, key, "recorded", key_id="laptop")
    assert verdicts(krl(root.node, path), [*signed, later], tmp_path) == [True] * 131 + [False]


@revokes
def test_revocation_that_would_do_nothing_is_refused(root, key):
    path, _ = authority(root)
    unrecorded, foreign = sign(root, path, key), sign(root, authority(root)[0], key)
    empty = krl(root.node, path)
    for body, reason in [
        ({"serial_number": unrecorded["serial_number"]}, "record_certificates"),
        ({"key_id": content(unrecorded)["key_id"]}, "record_certificates"),
        ({"signed_key": foreign["signed_key"]}, "no issuer of this mount"),
        ({"signed_key": key.with_suffix(".pub").read_text()}, "as a certificate"),
        ({"serial_number": "1", "key_id": "a"}, "exactly one"),
        ({}, "exactly one"),
    ]:
        assert reason in refusal(root, f"{path}/revoke", **body)
    body = {"signed_key": unrecorded["signed_key"]}
    assert Session(root.node, "").status("PUT", f"{path}/revoke", body) == 403
    assert krl(root.node, path) == empty


def test_identity_template_allows_only_the_entitys_own_name(root, sshd, key):
    path, public_key = authority(root)
    sshd.trust(public_key)
    own, route = "{{identity.entity.metadata.login}}", f"{path}/sign/any"
    role = ROLE | {"allowed_users": own, "allowed_users_template": True}
    role |= {"default_user": own, "default_user_template": True}
    role |= {"default_extensions": {"login@example.com": own}, "default_extensions_template": True}
    root.put(f"{path}/roles/any", **role)
    alice, both = (user_of(root, path, login=it) for it in ("alice", "bob,alice"))
    signed = sign(alice, path, key)
    assert content(signed)["extensions"] == [("login@example.com", "alice")]
    assert sshd.login(key, signed) == "admitted"
    assert "bob" in refusal(alice, route, public_key=public_key, valid_principals="bob")
    body = {"public_key": public_key, "valid_principals": "alice"}
    for session in (both, user_of(root, path), root):
        # OpenBao responds with 500 if it cannot fill in default_user.
        assert session.status("PUT", route, body) in (400, 500 * (root.node.kind == "openbao"))
    root.put(f"{path}/roles/any", **role, allow_commas_in_identity_templates=True)
    assert content(sign(both, path, key))["principals"] == ["alice", "bob"]


@pytest.mark.parametrize("value, flag", [("alice,bob", "commas"), ("*", "wildcards")])
@pytest.mark.parametrize("field", ["allowed_users", "default_user"])
def test_value_that_stands_for_several_names_needs_the_roles_flag(root, field, value, flag):
    path, public_key = authority(root)
    user = user_of(root, path, login=value)
    role = ROLE | {field: "{{identity.entity.metadata.login}}", f"{field}_template": True}
    body = {"public_key": public_key} | ({} if "default" in field else {"valid_principals": value})
    for is_allowed in (False, True):
        root.put(f"{path}/roles/any", **role, **{f"allow_{flag}_in_identity_templates": is_allowed})
        assert user.send("PUT", f"{path}/sign/any", body).ok == is_allowed


@pytest.mark.beyond_openbao("signs these")
def test_unfilled_template_and_empty_principals_allow_nothing(root, key):
    (path, public_key), own = authority(root), "{{identity.entity.name}}"
    route = f"{path}/sign/any"
    for empty in ("", " , "):
        said = refusal(root, route, public_key=public_key, valid_principals=empty)
        assert "allow_empty_principals" in said
    root.put(f"{path}/roles/any", **ROLE, allow_empty_principals=True)
    assert content(sign(root, path, key))["principals"] == []
    root.put(f"{path}/roles/any", **ROLE, default_user=own, default_user_template=True)
    assert "no entity" in refusal(root, route, public_key=public_key)
    role = ROLE | {"allowed_users": f"{own},alice", "allowed_users_template": True}
    root.put(f"{path}/roles/any", **role)
    assert "not a valid value" in refusal(root, route, public_key=public_key, valid_principals=own)
    assert content(sign(root, path, key, valid_principals="alice"))["principals"] == ["alice"]


@pytest.mark.beyond_openbao("takes the mount's default, and refuses it if it is too long")
def test_empty_ttl_is_the_shortest_default(root, key):
    path = mount(root, "ssh", default_lease_ttl="600s")
    root.put(f"{path}/config/ca", key_type="ed25519")
    for ttl, max_ttl, expected in [(60, 0, 60), (900, 0, 600), (0, 0, 600), (0, 120, 120)]:
        role = ROLE | {"ttl": ttl, "max_ttl": max_ttl, "not_before_duration": 0}
        root.put(f"{path}/roles/any", **role, default_user="alice")
        for empty in ("", 0):
            found = content(sign(root, path, key, ttl=empty))
            assert found["valid_before"] - found["valid_after"] == expected, (role, empty)


@pytest.mark.beyond_openbao("has one-time passwords")
def test_one_time_passwords_are_refused_by_name(root):
    path = mount(root, "ssh")
    role = {"key_type": "otp", "default_user": "alice", "cidr_list": "127.0.0.0/8"}
    assert "one-time passwords" in refusal(root, f"{path}/roles/otp", **role)
    for route in ("creds/otp", "lookup", "config/zeroaddress"):
        assert "one-time passwords" in refusal(root, f"{path}/{route}")
    assert "one-time passwords" in refusal(Session(root.node, ""), f"{path}/verify", otp="a")


def test_bao_ssh_logs_in(root, sshd, key):
    path, public_key = authority(root)
    root.put(f"{path}/roles/any", **ROLE, allowed_extensions="*")
    sshd.trust(public_key)
    flags = ["-mode=ca", f"-mount-point={path}", "-role=any"]
    flags += [f"-private-key-path={key}", f"-public-key-path={key}.pub"]
    bao = Bao(root.node, root.token)
    assert "admitted" in bao.run("ssh", *flags, "--", *sshd.options(), "alice@127.0.0.1", stdin="")


def test_hvac_manages_a_mount_and_signs(root, sshd, key):
    ssh = hvac.Client(url=root.node.address, token=root.token).secrets.ssh
    at = {"mount_point": mount(root, "ssh")}
    public_key = key.with_suffix(".pub").read_text()
    ssh.submit_ca_information(key.read_text(), public_key, generate_signing_key=False, **at)
    shown = ssh.read_public_key(**at)["data"]["public_key"]
    assert blob(shown) == blob(public_key)
    ssh.create_role("web", **ROLE, **at)
    assert ssh.read_role("web", **at)["data"]["ttl"] == 3600
    assert ssh.list_roles(**at)["data"]["key_info"]["web"]["key_type"] == "ca"
    sshd.trust(shown)
    signed = ssh.sign_ssh_key("web", public_key, valid_principals="alice", **at)["data"]
    assert sshd.login(key, signed) == "admitted"
    ssh.delete_ca_information(**at)
    with pytest.raises(hvac.exceptions.InvalidRequest, match="no default issuer"):
        ssh.sign_ssh_key("web", public_key, valid_principals="alice", **at)
    ssh.delete_role("web", **at)
    with pytest.raises(hvac.exceptions.InvalidPath):
        ssh.read_role("web", **at)


@revokes
def test_restore_names_keys_revocations_and_records_and_can_keep_them(fresh_cluster, key, tmp_path):
    cluster = fresh_cluster(1)
    root = root_of(cluster)
    path, first = authority(root)
    recording(root, path)
    old, snapshot = sign(root, path, key, "recorded"), root.snapshot()
    assert not send(cluster, snapshot, 200, dry_run=True).get("external")
    root.put(f"{path}/revoke", serial_number=old["serial_number"])
    second = root.put(f"{path}/config/ca", key_type="ec")
    new = sign(root, path, key, "recorded", key_id="new")
    later_path, later_key = authority(root)
    later = sign(root, later_path, key)
    root.put(f"{later_path}/revoke", signed_key=later["signed_key"])
    assert named(send(cluster, snapshot, 200, dry_run=True)["external"]) == {
        ("SSH key", f"{path}/issuer/{second['issuer_id']}"),
        ("SSH key", f"{path}/config/issuers"),
        ("SSH revocation", f"{path}/cert/{old['serial_number'].zfill(16)}"),
        ("SSH records", f"{path}/certs"),
        ("SSH key", f"{later_path}/issuer/{later['issuer_id']}"),
        ("SSH revocation", f"{later_path}/cert/{later['serial_number'].zfill(16)}"),
    }

    send(cluster, snapshot, preserve_external=True)
    assert verdicts(krl(root.node, path), [old, new], tmp_path) == [True, False]
    assert content(sign(root, path, key))["issuer"] == blob(second["public_key"])
    root.put(f"{path}/revoke", key_id="new")
    assert verdicts(krl(root.node, path), [old, new], tmp_path) == [True, True]
    assert root.get(f"{later_path}/config/ca")["public_key"] == later_key
    assert verdicts(krl(root.node, later_path), [later], tmp_path) == [True]

    send(cluster, snapshot)
    assert verdicts(krl(root.node, path), [old, new], tmp_path) == [False, False]
    assert content(sign(root, path, key))["issuer"] == blob(first)
