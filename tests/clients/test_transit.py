"""The transit engine. OpenBao is the reference for statuses and ciphertexts."""

import base64
import json
import re

import pytest
import replicas
from conftest import running
from key_services import stanza
from servers import REPOSITORY, Cluster
from sessions import Session, mount, root_of
from waiting import await_that

TEXT, CONTEXT = (base64.b64encode(it).decode() for it in (b"the quick brown fox", b"tenant"))
CIPHERS = ["aes128-gcm96", "aes256-gcm96", "chacha20-poly1305", "xchacha20-poly1305"]
SIGNERS = ["ed25519", "ecdsa-p256", "ecdsa-p384", "ecdsa-p521", "rsa-2048"]
KEYS = [{"type": kind} for kind in CIPHERS + SIGNERS] + [{"type": "hmac", "key_size": 48}]
KEYS += [{"type": kind, "derived": True} for kind in ("aes256-gcm96", "ed25519")]
KEYS += [{"type": kind, "derived": True, "convergent_encryption": True} for kind in CIPHERS]
SIGNATURES = [{}, {"hash_algorithm": "sha2-512"}, {"marshaling_algorithm": "jws"}]
SIGNATURES += [{"signature_algorithm": "pkcs1v15"}, {"salt_length": "hash"}]
SIGNATURES += [{"prehashed": True, "input": base64.b64encode(bytes(32)).decode()}]


@pytest.fixture(scope="module")
def servers(cluster, tmp_path_factory):
    with running(Cluster(tmp_path_factory.mktemp("openbao"), 1, "openbao")) as openbao:
        both = root_of(cluster), root_of(openbao.form(1, 1))
        for root in both:
            root.put("sys/mounts/transit", type="transit")
        yield both


@pytest.mark.parametrize("key", KEYS, ids=lambda key: "-".join(map(str, key.values())))
def test_each_server_reads_what_the_other_makes_with_its_backup(servers, key):
    context = {"context": CONTEXT} if key.get("derived") else {}
    for source, target in (servers, servers[::-1]):
        source.put("transit/keys/k", exportable=True, allow_plaintext_backup=True, **key)
        source.put("transit/keys/k/rotate")
        source.put("transit/keys/k/config", deletion_allowed=True)
        target.put("transit/restore/k", **source.get("transit/backup/k"))

        def same(method, path, **body):
            ours, theirs = (it.send(method, f"transit/{path}", body) for it in servers)
            assert ours.status_code == theirs.status_code, (path, ours.text, theirs.text)
            assert not ours.ok or ours.json()["data"] == theirs.json()["data"], path

        for kind in ("encryption", "signing", "hmac", "public"):
            same("GET", f"export/{kind}-key/k")
        same("PUT", "hmac/k/sha2-384", input=TEXT)
        if key.get("convergent_encryption"):
            same("PUT", "encrypt/k", plaintext=TEXT, **context)
        if key["type"] in [*CIPHERS, "rsa-2048"]:
            extra = context | ({"associated_data": CONTEXT} if key["type"] in CIPHERS else {})
            made = target.put("transit/encrypt/k", plaintext=TEXT, key_version=1, **extra)
            assert source.put("transit/decrypt/k", **made, **extra)["plaintext"] == TEXT
        for options in SIGNATURES if key["type"] in SIGNERS else []:
            signed = {"input": TEXT, **context, **options}
            signed["signature"] = target.put("transit/sign/k", **signed)["signature"]
            assert source.put("transit/verify/k", **signed)["valid"], options
            other = base64.b64encode(b"x" * 32).decode()
            assert not source.put("transit/verify/k", **signed | {"input": other})["valid"]
        for root in servers:
            root.ok("DELETE", "transit/keys/k")


REQUESTS = [
    ("PUT", "keys/a", {}),
    ("PUT", "keys/a", {"type": "ed25519"}),
    ("PUT", "keys/e", {"type": "ecdsa-p256"}),
    ("PUT", "keys/d", {"derived": True}),
    ("PUT", "keys/x", {"type": "des"}),
    ("PUT", "keys/x", {"convergent_encryption": True}),
    ("PUT", "keys/x", {"type": "ecdsa-p256", "derived": True}),
    ("PUT", "keys/x", {"type": "hmac", "key_size": 8}),
    ("PUT", "keys/x", {"auto_rotate_period": "1m"}),
    ("GET", "keys/x", None),
    ("GET", "keys/a", None),
    ("GET", "keys/e", None),
    ("PUT", "keys/x/rotate", {}),
    ("PUT", "keys/x/config", {}),
    ("PUT", "encrypt/a", {}),
    ("PUT", "encrypt/a", {"plaintext": "%"}),
    ("PUT", "encrypt/a", {"plaintext": ""}),
    ("PUT", "encrypt/a", {"plaintext": TEXT, "key_version": 9}),
    ("PUT", "encrypt/a", {"plaintext": TEXT, "key_version": -1}),
    ("PUT", "encrypt/d", {"plaintext": TEXT}),
    ("PUT", "encrypt/e", {"plaintext": TEXT}),
    ("PUT", "encrypt/new", {"plaintext": TEXT}),
    ("PUT", "encrypt/a", {"batch_input": []}),
    ("PUT", "encrypt/a", {"batch_input": [{"plaintext": TEXT}, {"plaintext": "%"}]}),
    ("PUT", "encrypt/a", {"batch_input": [{"plaintext": TEXT, "reference": "r"}] * 40}),
    ("PUT", "decrypt/x", {"ciphertext": "vault:v1:AAAA"}),
    *(
        ("PUT", "decrypt/a", {"ciphertext": it})
        for it in ("", "x", "vault:v1:AA==", "vault:v7:AA==", "vault:vx:")
    ),
    ("PUT", "decrypt/a", {"ciphertext": "vault:v1:" + "A" * 64}),
    ("PUT", "rewrap/a", {"ciphertext": "vault:v1:" + "A" * 64}),
    ("PUT", "datakey/plaintext/a", {"bits": 512}),
    ("PUT", "datakey/wrapped/a", {}),
    ("PUT", "datakey/wrapped/a", {"bits": 7}),
    ("PUT", "datakey/other/a", {}),
    ("PUT", "sign/a", {"input": TEXT}),
    ("PUT", "sign/e", {"input": "%"}),
    ("PUT", "sign/e/md5", {"input": TEXT}),
    ("PUT", "verify/e", {"input": TEXT}),
    ("PUT", "verify/e", {"input": TEXT, "signature": "x"}),
    ("PUT", "verify/a", {"input": TEXT, "hmac": "vault:v1:AAAA"}),
    ("PUT", "hmac/a", {}),
    ("PUT", "hash/sha3-256", {"input": TEXT}),
    ("PUT", "hash", {"input": TEXT, "format": "octal"}),
    ("PUT", "random/16", {"format": "hex"}),
    ("PUT", "random", {"bytes": 0}),
    ("PUT", "random", {"bytes": 1 << 30}),
    ("GET", "export/encryption-key/a", None),
    ("GET", "export/public-key/e/latest", None),
    ("GET", "export/other/a", None),
    ("GET", "backup/a", None),
    ("PUT", "restore", {"backup": "AAAA"}),
    ("DELETE", "keys/a", None),
    *[("PUT", "keys/a/rotate", {})] * 3,
    ("PUT", "keys/a/config", {"min_decryption_version": 9}),
    ("PUT", "keys/a/trim", {"min_available_version": 2}),
    ("PUT", "keys/a/config", {"min_decryption_version": 3, "min_encryption_version": 2}),
    ("PUT", "keys/a/config", {"min_decryption_version": 3, "min_encryption_version": 3}),
    ("PUT", "encrypt/a", {"plaintext": TEXT, "key_version": 2}),
    ("PUT", "keys/a/trim", {"min_available_version": 4}),
    ("PUT", "keys/a/trim", {"min_available_version": 2}),
    ("PUT", "keys/a/config", {"min_decryption_version": 1}),
    ("PUT", "keys/a/config", {"min_decryption_version": 2}),
    ("DELETE", "keys/a/soft-delete", None),
    ("PUT", "encrypt/a", {"plaintext": TEXT}),
    ("PUT", "config/keys", {"disable_upsert": True}),
    ("PUT", "encrypt/newer", {"plaintext": TEXT}),
    ("LIST", "keys", None),
]


def test_statuses_and_fields_are_openbaos(servers):
    def outcome(answer):
        return answer.status_code, sorted(answer.ok and answer.text and answer.json()["data"] or [])

    differences = []
    for method, path, body in REQUESTS:
        ours, theirs = (it.send(method, f"transit/{path}", body) for it in servers)
        if outcome(ours) != outcome(theirs):
            differences.append(
                f"{path} {body}: {outcome(ours)} {ours.text} != {outcome(theirs)} {theirs.text}"
            )
    assert not differences, "\n".join(differences)
    assert servers[0].ok("LIST", "transit/keys") == servers[1].ok("LIST", "transit/keys")


@pytest.mark.beyond_openbao("forwards these, or serves them from stale state")
def test_non_voter_encrypts_by_itself_and_sees_a_rotation_at_once(fresh_cluster):
    cluster = fresh_cluster(1, formed=False)
    audit = 'audit "file" "log" { options { file_path = "stdout" } }\n'
    cluster.nodes[0].config.write_text(cluster.nodes[0].config.read_text() + audit)
    leader, node = root_of(cluster.form()), cluster.node("reader")
    node.config.write_text(node.config.read_text() + audit)
    node.start()
    body = {"leader_api_addr": leader.node.address, "non_voter": True}
    assert node.request("POST", "sys/storage/raft/join", json=body).ok
    node.unseal(cluster.keys[:3])
    reader, path = Session(node, cluster.root_token), mount(leader, "transit")
    old = reader.put(f"{path}/encrypt/k", plaintext=TEXT)["ciphertext"]
    for version in range(2, 30):
        leader.put(f"{path}/keys/k/rotate")
        assert reader.put(f"{path}/rewrap/k", ciphertext=old)["key_version"] == version
    leader.put(f"{path}/keys/k/config", min_decryption_version=2)
    assert reader.status("PUT", f"{path}/decrypt/k", {"ciphertext": old}) == 400
    # Only the node that serves a request audits it.
    for verb, server in (("/rewrap/", "reader"), ("/rotate", "node1")):
        logs = {it.name: it.log.read_text() for it in cluster.nodes}
        assert [name for name, log in logs.items() if verb in log] == [server]


@pytest.mark.parametrize("kind", ["holdfast", "openbao"])
def test_it_unseals_another_server(cluster, fresh_cluster, kind):
    root = root_of(cluster)
    path = mount(root, "transit")
    root.put(f"{path}/keys/seal")
    token = root.holder(
        {f"{path}/{verb}/seal": ["update"] for verb in ("encrypt", "decrypt")}
    ).token
    seal = stanza(
        "transit", address=root.node.address, token=token, mount_path=path, key_name="seal"
    )
    sealed = fresh_cluster(1, formed=False, kind=kind)
    replicas.post(replicas.form(sealed, seal), "kv/a", v=1)
    root.put(f"{path}/keys/seal/rotate")
    replicas.restart(sealed.nodes[0], [])
    await_that("the secret", lambda: replicas.read(sealed, "kv/a") == {"v": 1})


@pytest.mark.beyond_openbao("checks once an hour")
def test_overdue_key_rotates_by_itself(cluster):
    root = root_of(cluster)
    path = mount(root, "transit")
    root.put(
        f"{path}/keys/k", exportable=True, allow_plaintext_backup=True, auto_rotate_period="1h"
    )
    backup = json.loads(base64.b64decode(root.get(f"{path}/backup/k")["backup"]))
    backup["policy"]["keys"]["1"] |= {"time": "2020-01-01T00:00:00Z", "creation_time": 1577836800}
    root.put(f"{path}/restore/old", backup=base64.b64encode(json.dumps(backup).encode()).decode())
    root.put("sys/step-down")
    await_that("a rotation", lambda: root.get(f"{path}/keys/old")["latest_version"] == 2)
    assert root.get(f"{path}/keys/k")["latest_version"] == 1


@pytest.mark.beyond_openbao("imports keys")
def test_errors_name_what_is_not_supported(cluster):
    root = root_of(cluster)
    assert "key import" in root.send("GET", f"{mount(root, 'transit')}/wrapping_key").text
    assert "kv, pki, ssh, transit" in root.send("PUT", "sys/mounts/totp", {"type": "totp"}).text


def test_archive_that_is_ahead_of_its_key_loses_no_version(cluster):
    root = root_of(cluster)
    path = mount(root, "transit")
    root.put(f"{path}/keys/k", exportable=True, allow_plaintext_backup=True)
    backup = json.loads(base64.b64decode(root.get(f"{path}/backup/k")["backup"]))
    backup["archived_keys"]["keys"] += backup["archived_keys"]["keys"][-1:]
    root.put(f"{path}/restore/r", backup=base64.b64encode(json.dumps(backup).encode()).decode())
    root.put(f"{path}/keys/r/rotate")
    sealed = root.put(f"{path}/encrypt/r", plaintext=TEXT)
    root.put(f"{path}/keys/r/rotate")
    for version in (3, 1):
        root.put(f"{path}/keys/r/config", min_decryption_version=version)
    assert root.put(f"{path}/decrypt/r", **sealed)["plaintext"] == TEXT


def test_batch_of_the_stated_size_is_served(cluster):
    root = root_of(cluster)
    path = mount(root, "transit")
    root.put(f"{path}/keys/a", derived=True)
    page = (REPOSITORY / "docs/secrets/transit.md").read_text()
    counts = re.findall(r"\d+,000", re.search(r"`batch_input` takes [^.]*", page)[0])
    item = {"input": TEXT, "reference": "a", "context": CONTEXT, "a": "", "b": ""}
    for count, fields in zip(counts, (1, 2, 5), strict=False):
        batch = [dict(list(item.items())[:fields])] * int(count.replace(",", ""))
        assert len(root.put(f"{path}/hmac/a", batch_input=batch)["batch_results"]) == len(batch)
