"""What the command line does beyond test_cli_parity.py: errors, prompts, TLS and membership."""

import json
import os
import pty
import select
import subprocess
import termios

import pytest
import yaml
from conftest import running
from servers import Bao, Cluster, free_port, program_of
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("a command of holdfast")


class Holdfast(Bao):
    """`holdfast` as the client of one node."""

    def run(self, *arguments, code=0, stdin="", **environment):
        done = subprocess.run(
            [program_of("holdfast"), *map(str, arguments)],
            env={**self.environment, **environment},
            input=stdin,
            capture_output=True,
            text=True,
            timeout=90,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def error(self, *arguments, code=2, **options):
        return self.run(*arguments, code=code, **options)

    def typed(self, secret, *arguments):
        """Answers the command's prompt on a terminal; returns all that the terminal showed."""
        master, slave = pty.openpty()
        command = ["setsid", "--ctty", program_of("holdfast"), *arguments]
        process = subprocess.Popen(command, env=self.environment, stdin=slave, stdout=slave)
        try:
            await_that("echo to be off", lambda: not termios.tcgetattr(slave)[3] & termios.ECHO)
            os.write(master, f"{secret}\n".encode())
            assert process.wait(timeout=60) == 0
            shown = b""
            while select.select([master], [], [], 0)[0]:
                shown += os.read(master, 4096)
            return shown.decode()
        finally:
            process.kill()
            os.close(master)
            os.close(slave)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, tls):
    """Two voters with TLS and one key share."""
    autopilot = '{ server_stabilization_time = "1s" }'
    with running(Cluster(tmp_path_factory.mktemp("cli"), 2, tls=tls, autopilot=autopilot)) as it:
        it.form(1, 1).mount_kv()
        yield it


@pytest.fixture
def root(cluster):
    return Holdfast(cluster.await_active(), cluster.root_token)


@pytest.fixture
def anonymous(cluster, tmp_path):
    client = Holdfast(cluster.await_active())
    client.environment["HOME"] = str(tmp_path)
    return client


def test_wrong_address_names_cause_and_remedy(root):
    closed = f"https://127.0.0.1:{free_port()}"
    for command, code in [("read kv/a", 2), ("status", 1), ("operator raft snapshot status", 1)]:
        line = root.error(*command.split(), code=code, BAO_ADDR=closed)
        assert closed in line and "Connection refused" in line and "BAO_ADDR" in line
    plain = root.node.address.replace("https", "http")
    assert "start the address with https://" in root.error("read", "kv/a", BAO_ADDR=plain)
    line = root.error("read", "kv/a", BAO_ADDR="https://ada:hunter2@127.0.0.1:1")
    assert "invalid server address" in line and "hunter2" not in line


def test_untrusted_certificate_names_cause_and_remedy(root, tls, tmp_path):
    line = root.error("read", "kv/a", BAO_CACERT="")
    assert "not trusted" in line and "-ca-cert" in line
    assert "-tls-server-name" in root.error("read", "-tls-server-name=other", "kv/a")
    root.run("status", "-tls-skip-verify", BAO_CACERT="")
    root.run("status", BAO_CACERT="", VAULT_SKIP_VERIFY="1")
    root.error("status", "-tls-skip-verify=false", code=1, BAO_CACERT="", BAO_SKIP_VERIFY="true")
    assert "no files" in root.error("read", f"-ca-path={tmp_path}", "kv/a", BAO_CACERT="")
    (tmp_path / "ca.pem").write_text(tls.certificate.read_text())
    root.run("status", f"-ca-path={tmp_path}", BAO_CACERT="")
    # An empty file must not select the system's roots.
    (empty := tmp_path / "empty.pem").touch()
    assert "-ca-cert contains no certificate" in root.error("read", f"-ca-cert={empty}", "kv/a")
    identity = [f"-client-cert={empty}", f"-client-key={empty}"]
    for flags in (identity, [*identity, "-tls-skip-verify"]):
        assert "-client-cert contains no certificate" in root.error("read", *flags, "kv/a")


def test_missing_token_names_cause_and_remedy(anonymous):
    for command in ["read kv/a", "kv get kv/a", "operator raft list-peers"]:
        line = anonymous.error(*command.split())
        assert "no token" in line and "holdfast login" in line
    line = anonymous.error("read", "kv/a", BAO_TOKEN="s.hunter2")
    assert "permission denied" in line and "hunter2" not in line


def test_sealed_server_names_cause_and_remedy_and_unseal_hides_the_key(fresh_cluster, tmp_path):
    cluster = fresh_cluster(1, formed=False)
    node, socket = cluster.nodes[0], tmp_path / "api"
    node.config.write_text(
        node.config.read_text() + f'listener "unix" {{ address = "{socket}" }}\n'
    )
    node.start()
    cluster.initialise(1, 1)
    client = Holdfast(node, cluster.root_token)
    line = client.error("kv", "get", "kv/a")
    assert "is sealed" in line and "holdfast operator unseal" in line
    https = node.address.replace("http", "https")
    assert "start the address with http://" in client.error("read", "kv/a", BAO_ADDR=https)
    shown = client.typed(cluster.keys[0], "operator", "unseal")
    assert "hidden" in shown and cluster.keys[0] not in shown
    assert client.run("status", "-field=sealed", BAO_ADDR=f"unix://{socket}") == "false"


def test_login_replaces_the_token_file(root, anonymous, tmp_path):
    root.run("auth", "enable", "-path=people", "userpass")
    root.run("write", "auth/people/users/ada", "password=-", stdin="hunter2")
    file, other = tmp_path / ".vault-token", tmp_path / "other"
    other.write_text("old")
    file.symlink_to(other)
    login = ["login", "-method=userpass", "-path=people", "username=ada"]
    assert "wrong-one" not in anonymous.error(*login, "password=wrong-one")
    assert "cannot prompt" in anonymous.error(*login, code=1)
    assert file.read_text() == "old"
    assert "hunter2" not in anonymous.typed("hunter2", *login)
    assert (file.lstat().st_mode, other.read_text()) == (0o100600, "old")
    assert anonymous.run("token", "lookup", "-field=id") == file.read_text()
    assert sorted(tmp_path.iterdir()) == [file, other]

    root.run("auth", "enable", "approle")
    root.run("write", "auth/approle/role/web", "role_id=web", "token_ttl=1h")
    secret = root.run("write", "-f", "-field=secret_id", "auth/approle/role/web/secret-id")
    login = ["login", "-method=approle", "-token-only", "role_id=web", "secret_id=-"]
    token = anonymous.run(*login, stdin=secret)
    assert token != file.read_text()
    assert root.run("token", "lookup", "-field=path", token) == "auth/approle/login"


@pytest.mark.parametrize(
    ("command", "stdin"),
    [
        ("write kv/a hunter2", ""),
        ("write kv/a password=@hunter2", ""),
        ("write kv/a -", '"hunter2"'),
        ("write kv/a -", '{"password": hunter2}'),
        ("write kv/a a=- b=-", "hunter2"),
        ("operator unseal one hunter2", ""),
        ("operator generate-root -decode=hunter2 -otp=hunter2", ""),
        ("kv put -cas=0 kv/a password=hunter2", ""),
    ],
)
def test_bad_input_is_refused_without_quoting_it(root, command, stdin):
    assert "hunter2" not in root.error(*command.split(), code=1, stdin=stdin)


def test_empty_argument_does_not_revoke_the_current_token(root):
    root.error("token", "revoke", "", code=1)
    root.run("token", "lookup")


def test_server_text_cannot_control_the_terminal(root):
    line = root.error("operator", "raft", "demote", "first\nsecond\x1b[2J")
    assert "second" in line and "\x1b" not in line


def test_yaml_keeps_types(root):
    texts = ["plain", "no", "On", "1", "12:30", "2020-01-01", "null", "", "a\nb", "é\x85\u2028"]
    data = {"texts": texts, "n": [1, -2, 2.5, None], "a: b": [[1, []], {"c": {}, "d": {"e": [1]}}]}
    root.run("write", "kv/yaml", "-", stdin=json.dumps(data))
    assert yaml.safe_load(root.run("read", "-format=yaml", "-field=data", "kv/yaml")) == data


def test_redirect_is_followed_once(root):
    root.run("write", "kv/twice//slashed", "a=1")
    assert root.run("read", "-field=a", "kv/twice/slashed") == "1"
    assert "redirects" in root.error("read", "-disable-redirects", "kv/twice//slashed")


def test_secrets_move(root):
    root.run("secrets", "enable", "-path=from", "kv")
    root.run("kv", "put", "from/a/b", "c=d")
    root.run("secrets", "move", "from", "to")
    assert root.json("kv", "scan", "-format=json", "to") == ["a/b"]


def test_membership_commands(cluster, root):
    (standby,) = cluster.standbys()
    raft = ["operator", "raft"]
    assert root.run(*raft, "demote", "-dry-run", "-field=allowed", standby.name) == "true"
    assert cluster.servers()[standby.name]["voter"]
    root.run(*raft, "demote", standby.name)
    assert not cluster.servers()[standby.name]["voter"]
    root.run(*raft, "promote", standby.name)
    root.run(*raft, "transfer-leader", standby.name)
    await_that("the new leader", lambda: cluster.await_active() is standby)
    assert f"Leader: {standby.name}" in " ".join(root.run(*raft, "autopilot", "state").split())
    root.run("operator", "step-down")
    await_that("the former leader", lambda: cluster.await_active() is root.node)


def test_dr_token(fresh_cluster):
    east, west = (fresh_cluster(1, formed=False).form(1, 1) for _ in range(2))
    primary, secondary = (Holdfast(it.nodes[0], it.root_token) for it in (east, west))
    dr = "sys/replication/dr"
    primary.run("write", "-f", f"{dr}/primary/enable")
    token = primary.run("write", "-field=wrapping_token", f"{dr}/primary/secondary-token", "id=w")
    secondary.run("write", f"{dr}/secondary/enable", f"token={token}")
    state = ["read", "-field=state", f"{dr}/status"]
    await_that("replication", lambda: secondary.run(*state) == "stream-wals")
    generate = ["operator", "generate-root", "-dr-token"]
    attempt = secondary.json(*generate, "-init", "-format=json")
    nonce = f"-nonce={attempt['nonce']}"
    encoded = secondary.run(*generate, nonce, "-field=encoded_token", east.keys[0])
    token = secondary.run(*generate, f"-decode={encoded}", f"-otp={attempt['otp']}")
    for command in ["list-peers", "remove-peer x", "autopilot state", "autopilot get-config"]:
        secondary.error("operator", "raft", *command.split())
        secondary.run("operator", "raft", *command.split(), f"-dr-token={token}")


def test_version_and_completions(root):
    assert root.run("--version").startswith("Holdfast v")
    flags = {"zsh": "'-mount=", "fish": "-o mount", "elvish": " -mount ", "powershell": "'-mount'"}
    for shell, flag in flags.items():
        script = root.run("completions", shell)
        assert "list-peers" in script and flag in script
    script = root.run("completions", "bash")
    lines = {"kv ro": "rollback", "kv get -mo": "-mount", "kv get --mo": "--mount"}
    lines |= {"server -con": "-config", "read -format j": "json"}
    for line in lines:
        words = line.split()
        script += f"COMP_WORDS=(holdfast {line}) COMP_CWORD={len(words)}\n"
        script += f"_holdfast holdfast {words[-1]} {words[-2]}; echo $COMPREPLY\n"
    done = subprocess.run(["bash"], input=script, capture_output=True, text=True, check=True)
    assert done.stdout.split() == list(lines.values())


def test_mistakes_name_the_right_command(cluster, root):
    root.run("secrets", "enable", "kv-v2")
    for command, code, text in [
        ("write kv-v2/x a=b", 2, "`holdfast kv put`"),
        ("delete kv-v2/x", 2, "`holdfast kv delete`"),
        ("agent -config=x", 2, "`bao agent`"),
        ("pki issue", 2, "`holdfast write`"),
        ("operator rekey -init", 2, "`holdfast operator rotate-keys`"),
        ("policy fmt x", 1, "`bao policy fmt`"),
        ("kv get -mout=kv a", 1, "did you mean -mount?"),
    ]:
        assert text in root.run(*command.split(), code=code)
    warning = root.run("operator", "raft", "remove-peer", "typo")
    assert '"typo" was not a member' in warning
    assert all(node.name in warning for node in cluster.nodes)


def test_tables_show_objects_as_json(root):
    root.run("write", "kv/nested", "-", stdin='{"a": {"b": 1}, "c": [{"d": "e f"}]}')
    table = root.run("read", "kv/nested")
    assert '{"b":1}' in table and '[{"d":"e f"}]' in table
    for command in ["secrets list -detailed", "read sys/storage/raft/configuration"]:
        assert "map[" not in root.run(*command.split())


def test_curl_string_sends_nothing_hides_the_token_and_runs(cluster, root):
    def curl(*arguments):
        line = root.run(*arguments, "-output-curl-string")
        assert line.startswith("curl ") and cluster.root_token not in line
        return line

    def run(line):
        script = f'holdfast() {{ "{program_of("holdfast")}" "$@"; }}; {line.strip()} -fsS'
        environment = root.environment | {"PATH": os.environ["PATH"]}
        return json.loads(subprocess.check_output(["sh", "-c", script], env=environment))["data"]

    root.run("secrets", "enable", "-path=curled", "kv-v2")
    text = 'it\'s "$(false)" `false` \\ ! *'
    line = curl("kv", "put", f"-header=X-Note={text}", f"curled/{text}", f"a={text}\n")
    assert "No value found" in root.error("kv", "list", "curled")
    run(line)
    run(curl("kv", "patch", "-tls-server-name=localhost", f"curled/{text}", "b=2"))
    assert run(curl("kv", "get", f"curled/{text}"))["data"] == {"a": f"{text}\n", "b": "2"}
    assert run(curl("token", "lookup", cluster.root_token))["policies"] == ["root"]
    for command in (["token", "revoke"], ["unwrap"], ["operator", "unseal"]):
        assert "hunter2" not in curl(*command, "hunter2")
    assert run(f"SECRET={cluster.root_token}; {curl('token', 'lookup', '-')}")["id"]
    assert "hunter2" not in curl("operator", "raft", "list-peers", "-dr-token=hunter2")
