"""OpenSSH's programs, and what the tests of the SSH engine share."""

import base64
import contextlib
import io
import os
import pathlib
import shutil
import subprocess
import tempfile

from differential.areas import HASH, PASSWORD
from servers import REPOSITORY, die_with_parent, free_port
from sessions import Session, mount
from waiting import await_that

PACKAGES = [REPOSITORY / "target" / "tools" / it for it in ("openssh-server", "libnss-wrapper")]
# As root, sshd needs the system account and the directory that only its installation creates.
UID, GID = (os.getuid(), os.getgid()) if os.getuid() else (64999, 64999)
CONFIGURATION = """ListenAddress 127.0.0.1:{port}
HostKey {folder}/host
TrustedUserCAKeys {folder}/authorities
RevokedKeys {folder}/revoked
AuthorizedKeysFile none
AuthenticationMethods publickey
ForceCommand echo admitted
DisableForwarding yes
PermitUserRC no
StrictModes no
PidFile none
LogLevel VERBOSE
"""
# Since OpenSSH 9.8, sshd has helper programs and shuts out an address after failed logins.
HELPERS = {"sshd-session": "PerSourcePenalties no\nSshdSessionPath", "sshd-auth": "SshdAuthPath"}
ROLE = {"key_type": "ca", "allow_user_certificates": True, "allowed_users": "*", "ttl": "1h"}
# For each algorithm, how many strings of a certificate belong to its key.
KEY_STRINGS = {"ssh-rsa": 2, "ssh-ed25519": 1, "ecdsa": 2, "sk-ssh-ed25519": 2, "sk-ecdsa": 3}


def keygen(*arguments, codes=(0,)):
    done = subprocess.run(
        ["ssh-keygen", *map(str, arguments)], capture_output=True, text=True, check=False
    )
    assert done.returncode in codes, done.stdout + done.stderr
    return done.stdout


def new_key(path, *flags):
    """Writes a private key to `path` and returns the public key."""
    keygen("-q", "-N", "", "-f", path, *(flags or ("-t", "ed25519")))
    return path.with_suffix(".pub").read_text()


def authority(root, **key):
    """A mount whose role `any` signs for every user. Returns its path and public key."""
    path = mount(root, "ssh")
    made = root.put(f"{path}/config/ca", **(key or {"key_type": "ed25519"}))
    root.put(f"{path}/roles/any", **ROLE, default_user="alice")
    return path, made["public_key"]


def recording(root, path):
    """Adds the role `recorded`."""
    settings = {"default_user": "alice", "allow_user_key_ids": True, "record_certificates": True}
    root.put(f"{path}/roles/recorded", **ROLE, **settings)


def user_of(root, path, **metadata):
    """The session of a user whose entity has this metadata and who may use the mount's roles."""
    # A method of its own gives it an entity of its own.
    method, policy = f"{path}-{len(root.get('sys/auth'))}", root.policy({f"{path}/*": ["update"]})
    root.put(f"sys/auth/{method}", type="userpass")
    root.put(f"auth/{method}/users/alice", password_hash=HASH, token_policies=policy)
    auth = root.put(f"auth/{method}/login/alice", password=PASSWORD)
    root.put(f"identity/entity/id/{auth['entity_id']}", metadata=metadata)
    return Session(root.node, auth["client_token"])


def krl(node, path):
    answer = Session(node, "").send("GET", f"{path}/krl")
    assert answer.status_code == 200, answer.text
    return answer.content


def verdicts(revocations, certificates, folder):
    """For each response of `sign`, whether `ssh-keygen -Q` finds it revoked."""
    (folder / "krl").write_bytes(revocations)
    files = [folder / f"{number}-cert.pub" for number in range(len(certificates))]
    for file, signed in zip(files, certificates, strict=True):
        file.write_text(signed["signed_key"])
    lines = keygen("-Q", "-f", folder / "krl", *files, codes=(0, 1)).splitlines()
    assert len(lines) == len(files), lines
    return [{"ok": False, "REVOKED": True}[line.split()[-1]] for line in lines]


def blob(line):
    return base64.b64decode(line.split()[1])


class Wire(io.BytesIO):
    """Reads SSH's wire format."""

    def number(self, size):
        return int.from_bytes(self.read(size), "big")

    def string(self):
        return self.read(self.number(4))

    def strings(self):
        """The strings within the next string."""
        inner, found = Wire(self.string()), []
        while inner.tell() < len(inner.getvalue()):
            found.append(inner.string())
        return found

    def options(self):
        """In their order. A value that is not empty is a string within a string."""
        found = self.strings()
        values = [Wire(value).string().decode() if value else None for value in found[1::2]]
        return list(zip([name.decode() for name in found[::2]], values, strict=True))


def content(signed):
    """The fields of the certificate in a response of `sign` or `issue`."""
    wire = Wire(blob(signed["signed_key"]))
    algorithm, _nonce = wire.string().decode(), wire.string()
    (count,) = (count for name, count in KEY_STRINGS.items() if algorithm.startswith(name))
    return {
        "algorithm": algorithm,
        "key": [wire.string() for _ in range(count)],
        "serial": wire.number(8),
        "type": wire.number(4),
        "key_id": wire.string().decode(),
        "principals": [name.decode() for name in wire.strings()],
        "valid_after": wire.number(8),
        "valid_before": wire.number(8),
        "critical_options": wire.options(),
        "extensions": wire.options(),
        "reserved": wire.string(),
        "issuer": wire.string(),
        "signature": wire.strings()[0].decode(),
    }


class Sshd:
    """Has one account, `alice`. It reads its files again for each connection."""

    def __init__(self, folder):
        self.folder, self.port, self.log = folder, free_port(), folder / "log"
        self.host_key = new_key(folder / "host")
        self.known_hosts = folder / "known_hosts"
        self.known_hosts.write_text(f"[127.0.0.1]:{self.port} {self.host_key}")
        (folder / "passwd").write_text(f"alice:x:{UID}:{GID}::{folder}:/bin/sh\n")
        (folder / "group").write_text(f"alice:x:{GID}:\n")
        self.trust("")

    def trust(self, public_keys, revocations=b""):
        (self.folder / "authorities").write_text(public_keys)
        (self.folder / "revoked").write_bytes(revocations)

    def options(self):
        """For ssh, which then uses none of the user's files."""
        settings = ["BatchMode=yes", "IdentitiesOnly=yes", "IdentityAgent=none"]
        settings += [f"UserKnownHostsFile={self.known_hosts}", "GlobalKnownHostsFile=none"]
        # The default exchange of keys takes most of a login's CPU time.
        settings += ["StrictHostKeyChecking=yes", "KexAlgorithms=curve25519-sha256"]
        return ["-F", "none", "-p", str(self.port), *(w for it in settings for w in ("-o", it))]

    def login(self, key, signed=None, *options):
        """Returns "admitted", or else what ssh and sshd logged."""
        if signed:
            key.with_name(f"{key.name}-cert.pub").write_text(signed["signed_key"])
        start = self.log.stat().st_size
        command = ["ssh", "-nT", *options, *self.options(), "-i", key, "alice@127.0.0.1"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        if done.returncode == 0:
            return done.stdout.strip()
        return done.stderr + self.log.read_bytes()[start:].decode()


@contextlib.contextmanager
def serving(host_certificate=None):
    """Yields an `Sshd`. `host_certificate` is a function that signs its host key."""
    # The account may be unable to enter the repository and pytest's directories.
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        sshd, programs = Sshd(folder), folder / "usr"
        for package in PACKAGES:
            assert (package / "usr").exists(), f"{package.name} is missing: run `make tools`"
            manuals = shutil.ignore_patterns("share")
            shutil.copytree(package / "usr", programs, ignore=manuals, dirs_exist_ok=True)
        text = CONFIGURATION.format(port=sshd.port, folder=folder)
        for program, setting in HELPERS.items():
            text += "".join(f"{setting} {path}\n" for path in programs.rglob(program))
        if host_certificate:
            (folder / "host-cert.pub").write_text(host_certificate(sshd.host_key))
            text += f"HostCertificate {folder}/host-cert.pub\n"
        (folder / "config").write_text(text)
        for path in [folder, *folder.rglob("*")]:
            os.lchown(path, UID, GID)
        environment = {
            "LD_LIBRARY_PATH": ":".join({str(it.parent) for it in programs.rglob("*.so*")}),
            # With this library, sshd sees the test's accounts in place of the machine's.
            "LD_PRELOAD": "libnss_wrapper.so",
            "NSS_WRAPPER_PASSWD": f"{folder}/passwd",
            "NSS_WRAPPER_GROUP": f"{folder}/group",
        }
        with sshd.log.open("ab") as log:
            process = subprocess.Popen(
                [programs / "sbin" / "sshd", "-D", "-e", "-f", folder / "config"],
                env=environment,
                stdin=subprocess.DEVNULL,
                stderr=log,
                user=UID,
                group=GID,
                preexec_fn=die_with_parent,  # noqa: PLW1509
            )
        try:
            await_that("sshd", lambda: "Server listening" in sshd.log.read_text())
            yield sshd
        finally:
            process.kill()
            process.wait()
            print(sshd.log.read_text())
