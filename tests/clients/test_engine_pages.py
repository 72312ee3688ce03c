"""The examples on the pages of the transit, PKI, SSH and database engines, as they are printed."""

import pytest
from runbooks import Runbook
from sshd import serving
from test_database_engine import postgres  # noqa: F401

pytestmark = pytest.mark.beyond_openbao("has another command")


@pytest.mark.parametrize(
    "page, title, expected",
    [
        ("transit", "Transit", "hello"),
        ("pki", "PKI", "PRIVATE KEY"),
        ("database", "Databases", "v-root-reader"),
    ],
)
def test_example_works(cluster, postgres, tmp_path, page, title, expected):  # noqa: F811
    server = {"BAO_ADDR": cluster.nodes[-1].address, "BAO_TOKEN": cluster.root_token}
    database = {"DB_HOST": f"127.0.0.1:{postgres.port}", "DB_PASSWORD": postgres.password}
    assert expected in Runbook(f"../secrets/{page}.md", tmp_path, **server, **database).run(
        f"# {title}"
    )


def test_ssh_page_signs_revokes_and_updates_a_host(cluster, tmp_path):
    server = {"BAO_ADDR": cluster.nodes[-1].address, "BAO_TOKEN": cluster.root_token}
    page, key = Runbook("../secrets/ssh.md", tmp_path, **server), tmp_path / "id"
    page.substitute("/etc/ssh/", f"{tmp_path}/")
    assert "permit-pty" in page.run("# SSH")
    (tmp_path / ".ssh").mkdir()

    def certify(host_key):
        (tmp_path / "ssh_host_ed25519_key.pub").write_text(host_key)
        page.run("Host certificates")
        return (tmp_path / "ssh_host_ed25519_key-cert.pub").read_text()

    def login():
        sshd.trust((tmp_path / "user-ca.pub").read_text(), (tmp_path / "revoked.krl").read_bytes())
        return sshd.login(key, None, "-oHostKeyAlias=web.example.com")

    with serving(certify) as sshd:
        page.run("Host certificates", 1)
        sshd.known_hosts = tmp_path / ".ssh" / "known_hosts"
        page.run("Updating the hosts")
        assert login() == "admitted"
        page.run("Revocation")
        page.run("Updating the hosts")
        assert "revoked by file" in login()
        # An error, and a response that is no list, leave the host's last list in place.
        for wrong, code in [("/v1/absent", 22), ("/v1/sys/seal-status?", 255)]:
            page.run("Updating the hosts", code=code, BAO_ADDR=server["BAO_ADDR"] + wrong)
            assert "revoked by file" in login()
    assert not page.unrun
