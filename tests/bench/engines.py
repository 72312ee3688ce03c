"""Transit, PKI and SSH beside OpenBao. The servers take turns, and each figure is a median."""

import base64
import contextlib
import statistics

from measuring import Call, cpu_seconds, heading, put, row, unstarted, wrk
from servers import Cluster

TURNS, SECONDS, CLIENTS = 5, 2, 64
PLAINTEXT = base64.b64encode(b"x" * 256).decode()
NAME = {"common_name": "a.example.com", "ttl": "1h"}
SSH_KEY = {
    "public_key": "ssh-ed25519 "
    "AAAAC3NzaC1lZDI1NTE5AAAAIDKGM1lJC3W+gP6qvHZtWtg0P2kmzosQxZTSMvJfRdRj"
}
SSH_ROLE = {"key_type": "ca", "allow_user_certificates": True, "ttl": "1h"}
SSH_ROLE |= {"allowed_users": "alice", "default_user": "alice"}
WORKLOADS: dict[str, Call] = {
    "Encrypt 256 B, AES-256-GCM": ("PUT", "/v1/transit/encrypt/aes", {"plaintext": PLAINTEXT}),
    "Sign, ECDSA P-256": ("PUT", "/v1/transit/sign/ec", {"input": PLAINTEXT}),
    "Issue a P-256 certificate": ("PUT", "/v1/pki/issue/stored", NAME),
    "The same with `no_store`": ("PUT", "/v1/pki/issue/unstored", NAME),
    "Issue again, after those": ("PUT", "/v1/pki/issue/stored", NAME),
    "Sign an SSH key, Ed25519 CA": ("PUT", "/v1/ssh/sign/ed25519", SSH_KEY),
    "Sign an SSH key, RSA-4096 CA": ("PUT", "/v1/ssh-rsa/sign/rsa", SSH_KEY),
    # OpenBao ignores the field and stores nothing.
    "Ed25519 CA with `record_certificates`": ("PUT", "/v1/ssh/sign/recorded", SSH_KEY),
}


def prepare(cluster: Cluster) -> Cluster:
    cluster.form(1, 1)
    role = {"key_type": "ec", "allow_any_name": True}
    for path, body in {
        "sys/mounts/transit": {"type": "transit"},
        "sys/mounts/pki": {"type": "pki"},
        "transit/keys/aes": {},
        "transit/keys/ec": {"type": "ecdsa-p256"},
        "pki/root/generate/internal": {"common_name": "root", "key_type": "ec", "ttl": "24h"},
        "pki/roles/stored": role,
        "pki/roles/unstored": role | {"no_store": True},
        "sys/mounts/ssh": {"type": "ssh"},
        "ssh/config/ca": {"key_type": "ed25519"},
        "ssh/roles/ed25519": SSH_ROLE,
        "ssh/roles/recorded": SSH_ROLE | {"record_certificates": True},
        "sys/mounts/ssh-rsa": {"type": "ssh"},
        "ssh-rsa/config/ca": {"key_type": "ssh-rsa", "key_bits": 4096},
        "ssh-rsa/roles/rsa": SSH_ROLE,
    }.items():
        put(cluster.await_active(), cluster.root_token, path, **body)
    return cluster


def measure(cluster: Cluster, call: Call) -> tuple[float, float]:
    """Requests per second, and the CPU µs of each over all nodes."""

    def cpu() -> float:
        return sum(cpu_seconds(node.process.pid) for node in cluster.nodes)

    before = cpu()
    load = wrk(cluster.await_active().address, cluster.root_token, [call], CLIENTS, SECONDS)
    assert load.refused == 0, load
    return load.rate, (cpu() - before) / load.succeeded * 1e6


def main() -> None:
    with contextlib.ExitStack() as stack:
        kinds = ("holdfast", "openbao")
        clusters = [prepare(stack.enter_context(unstarted(3, kind))) for kind in kinds]
        heading("Requests/s", "Holdfast", "OpenBao", "× OpenBao", "CPU µs", "CPU µs, OpenBao")
        for label, call in WORKLOADS.items():
            turns = [[x for it in clusters for x in measure(it, call)] for _ in range(TURNS)]
            ours, our_cpu, theirs, their_cpu = map(statistics.median, zip(*turns, strict=True))
            row(label, ours, theirs, ours / theirs, our_cpu, their_cpu)


if __name__ == "__main__":
    main()
