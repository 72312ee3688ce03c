"""Logins against a real kube-apiserver. `make kubernetes` installs it and runs this file."""

import os
import pathlib
from collections.abc import Iterator

import pytest
import requests
from logins import Mount
from servers import Cluster, Tls, free_port, start_process
from waiting import await_that

ACCOUNTS = "api/v1/namespaces/prod/serviceaccounts"


class Kubernetes:
    def __init__(self, directory: pathlib.Path, tls: Tls) -> None:
        programs, port = pathlib.Path(os.environ["KUBERNETES_BIN"]), free_port()
        clients, peers = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
        self.url, self.ca = f"https://127.0.0.1:{port}", tls.certificate
        (directory / "tokens").write_text("admin,admin,admin,system:masters\n")
        etcd = {
            "data-dir": directory / "etcd",
            "listen-client-urls": clients,
            "advertise-client-urls": clients,
            "listen-peer-urls": peers,
        }
        server = {
            "etcd-servers": clients,
            "bind-address": "127.0.0.1",
            "advertise-address": "127.0.0.1",
            "endpoint-reconciler-type": "none",
            "secure-port": port,
            "tls-cert-file": tls.certificate,
            "tls-private-key-file": tls.key,
            "token-auth-file": directory / "tokens",
            "authorization-mode": "RBAC",
            "service-account-issuer": self.url,
            "service-account-jwks-uri": f"{self.url}/openid/v1/jwks",
            "service-account-key-file": tls.certificate,
            "service-account-signing-key-file": tls.key,
        }
        with (directory / "log").open("wb") as log:
            self.processes = [
                start_process([programs / name, *(f"--{k}={v}" for k, v in flags.items())], log)
                for name, flags in (("etcd", etcd), ("kube-apiserver", server))
            ]

    def send(self, method: str, path: str, **body: object) -> requests.Response:
        options = {"headers": {"Authorization": "Bearer admin"}, "verify": self.ca, "timeout": 30}
        answer = requests.request(method, f"{self.url}/{path}", json=body or None, **options)
        assert answer.ok, answer.text
        return answer

    def account(self, name: str, *audiences: str) -> str:
        """Creates a service account and returns a token of it."""
        annotations = {"vault.hashicorp.com/alias-metadata-team": "red"}
        self.send("POST", ACCOUNTS, metadata={"name": name, "annotations": annotations})
        answer = self.send("POST", f"{ACCOUNTS}/{name}/token", spec={"audiences": audiences})
        return answer.json()["status"]["token"]

    def bind(self, role: str, user: str) -> None:
        self.send(
            "POST",
            "apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
            metadata={"generateName": "test-"},
            roleRef={"kind": "ClusterRole", "name": role},
            subjects=[{"kind": "User", "name": user}],
        )

    def mount(self, cluster: Cluster, **config: object) -> Mount:
        mount = Mount(cluster, "kubernetes")
        config |= {"kubernetes_host": self.url, "kubernetes_ca_cert": self.ca.read_text()}
        mount.put("config", disable_local_ca_jwt=True, **config)
        mount.put(
            "role/r", bound_service_account_names="*", bound_service_account_namespaces="prod"
        )
        return mount


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory, tls: Tls) -> Iterator[Kubernetes]:
    api = Kubernetes(tmp_path_factory.mktemp("kubernetes"), tls)
    try:
        await_that("kube-apiserver", lambda: api.send("GET", "readyz"), 120)
        api.send("POST", "api/v1/namespaces", metadata={"name": "prod", "labels": {"tier": "a"}})
        yield api
    finally:
        for process in api.processes:
            process.kill()
            process.wait()


def test_an_account_logs_in_until_it_is_deleted(cluster: Cluster, api: Kubernetes) -> None:
    mount = api.mount(cluster, token_reviewer_jwt="admin")
    token, other = api.account("web", "vault"), api.account("other")
    mount.put("role/r", audience="vault")
    auth = mount.put("login", role="r", jwt=token)
    assert auth["metadata"]["service_account_name"] == "web"
    mount.put("/auth/token/renew", token=auth["client_token"])
    badly_signed = f"{token.rpartition('.')[0]}.{other.rpartition('.')[2]}"
    assert [mount.status("login", role="r", jwt=jwt) for jwt in (other, badly_signed)] == [403] * 2
    api.send("DELETE", f"{ACCOUNTS}/web")
    await_that("the refusal", lambda: mount.status("login", role="r", jwt=token) == 403)
    assert mount.status("/auth/token/renew", token=auth["client_token"]) == 403


def test_a_token_reviews_itself_if_it_may(cluster: Cluster, api: Kubernetes) -> None:
    mount, token = api.mount(cluster), api.account("own")
    assert mount.status("login", role="r", jwt=token) == 403
    api.bind("system:auth-delegator", "system:serviceaccount:prod:own")
    await_that("the binding", lambda: mount.put("login", role="r", jwt=token))


def test_namespace_labels_and_annotations(cluster: Cluster, api: Kubernetes) -> None:
    mount = api.mount(cluster, token_reviewer_jwt="admin", use_annotations_as_alias_metadata=True)
    token = api.account("labelled")
    for tier in "ab":
        role = {"bound_service_account_namespace_selector": f"matchLabels: {{tier: {tier}}}"}
        mount.put(f"role/{tier}", bound_service_account_names="*", **role)
    assert mount.put("login", role="a", jwt=token)["metadata"]["team"] == "red"
    assert mount.status("login", role="b", jwt=token) == 403


def test_the_jwt_method_discovers_the_clusters_keys(cluster: Cluster, api: Kubernetes) -> None:
    api.bind("system:service-account-issuer-discovery", "system:anonymous")
    mount = Mount(cluster, "jwt")
    config = {"oidc_discovery_url": api.url, "oidc_discovery_ca_pem": api.ca.read_text()}
    await_that("the binding", lambda: mount.status("config", **config) == 204)
    role = {"bound_audiences": "vault", "claim_mappings": {"/kubernetes.io/namespace": "space"}}
    mount.put("role/r", role_type="jwt", user_claim="sub", **role)
    auth = mount.put("login", role="r", jwt=api.account("job", "vault"))
    assert auth["metadata"] == {"role": "r", "space": "prod"}
