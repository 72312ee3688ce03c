"""The rendered OpenBao chart against a real kube-apiserver. `make chart` runs this file."""

import os
import shutil

import pytest
import test_real_kubernetes
import yaml
from kubelet import NAMESPACE, pods_of
from packages import PACKAGING, run
from waiting import await_that

api = test_real_kubernetes.api


@pytest.fixture(scope="module")
def secrets(tmp_path_factory):
    """The files of each secret that the values mount."""
    directory = tmp_path_factory.mktemp("chart") / "secrets"
    run(PACKAGING / "cluster/make-secrets.sh", directory)
    files = {path.name: path.read_text() for path in directory.iterdir()}
    tls = {name: files.pop(name) for name in ("ca.crt", "tls.crt", "tls.key")}
    return {"holdfast-tls": tls, "holdfast-secrets": files}


@pytest.fixture
def install(api, tmp_path, secrets):
    """A function that renders the chart, creates its objects and starts its pods."""
    pods = []

    def install(release, *options):
        command = ["helm", "template", release, os.environ["CHART"], "--namespace=prod"]
        manifests = list(filter(None, yaml.safe_load_all(run(*command, "--skip-tests", *options))))
        for manifest in manifests:
            version = manifest["apiVersion"]
            group = f"apis/{version}" if "/" in version else f"api/{version}"
            scope = "" if manifest["kind"].startswith("Cluster") else "/namespaces/prod"
            api.send("POST", f"{group}{scope}/{manifest['kind'].lower()}s", **manifest)
        pods.extend(pods_of(api, manifests, tmp_path, secrets))
        for pod in pods:
            pod.start()
        return pods

    yield install
    for pod in pods:
        pod.kill()
        print(f"--- log of {pod.name}\n{pod.log.read_text() if pod.process else ''}")


def selected(api, service):
    """The pods that would be a service's endpoints."""
    spec = api.send("GET", f"{NAMESPACE}/services/{service}").json()["spec"]
    selector = ",".join(f"{name}={value}" for name, value in spec["selector"].items())
    pods = api.send("GET", f"{NAMESPACE}/pods?labelSelector={selector}").json()["items"]
    ready = [pod for pod in pods if pod["status"]["conditions"][0]["status"] == "True"]
    return {
        p["metadata"]["name"] for p in (pods if spec.get("publishNotReadyAddresses") else ready)
    }


def initialize(pod):
    return pod.cli("operator", "init", "-key-shares=1", "-key-threshold=1", "-format=json")


def unseal(pod, keys):
    await_that(
        "a challenge", lambda: pod.exec("bao", "operator", "init", "-status").returncode == 0
    )
    pod.cli("operator", "unseal", keys["unseal_keys_b64"][0])
    await_that(f"{pod.name} to be ready", lambda: pod.probe() == 0)


def test_cluster_bootstraps_fails_over_and_restarts(api, install):
    pods = install("holdfast", f"--values={PACKAGING}/kubernetes/values.yaml")
    first, *others = pods
    assert [pod.probe() for pod in pods] == [2, 2, 2]
    assert selected(api, "holdfast") == set()
    keys = initialize(first)
    for pod in pods:
        unseal(pod, keys)
        pod.cli("login", keys["root_token"])

    def voters():
        state = first.cli("operator", "raft", "list-peers", "-format=json")
        return sum(server["voter"] for server in state["data"]["config"]["servers"])

    await_that("three voters", lambda: voters() == 3)
    names = {pod.name for pod in others}
    await_that("the active service", lambda: selected(api, "holdfast-active") == {first.name})
    await_that("the standby service", lambda: selected(api, "holdfast-standby") == names)
    others[0].cli("secrets", "enable", "kv")
    others[0].cli("write", "kv/a", "b=c")

    first.stop()
    assert first.name not in selected(api, "holdfast-active")
    (successor,) = await_that("a new active pod", lambda: selected(api, "holdfast-active"))
    assert successor in names
    first.start()
    assert selected(api, "holdfast-standby") == names - {successor}
    unseal(first, keys)
    assert first.cli("read", "-field=b", "kv/a").strip() == "c"
    assert first.name in selected(api, "holdfast-standby")


@pytest.mark.filterwarnings("ignore:Unverified HTTPS request")
def test_empty_volumes_become_a_cluster_that_serves_an_approle(api, install, secrets):
    pods = install(
        "unattended",
        f"--values={PACKAGING}/kubernetes/values.yaml",
        f"--values={PACKAGING}/cluster/values.yaml",
        f"--set-file=initialize={PACKAGING}/cluster/initialize.hcl",
        "--set=fullnameOverride=unattended",
    )
    first, given = pods[0], secrets["holdfast-secrets"]

    def read_as_app(pod):
        await_that(f"{pod.name} to be ready", lambda: pod.probe() == 0)
        ids = f"role_id={given['role-id']}", f"secret_id={given['secret-id']}"
        pod.cli("login", pod.cli("write", "-field=token", "auth/approle/login", *ids).strip())
        return pod.cli("kv", "get", "-field=message", "secret/app/hello").strip()

    assert [read_as_app(pod) for pod in pods] == ["hello"] * 3
    assert selected(api, "unattended") == {pod.name for pod in pods}
    await_that("one active pod", lambda: len(selected(api, "unattended-active")) == 1)
    first.cli("login", "-method=userpass", "username=admin", f"password={given['admin-password']}")
    first.cli("kv", "put", "secret/app/hello", "message=changed")

    # The pod that bootstrapped the cluster loses its data.
    first.stop()
    shutil.rmtree(first.directory / "data")
    first.start()
    assert [read_as_app(pod) for pod in pods] == ["changed"] * 3


@pytest.mark.parametrize("raft", ["false", "true"])
def test_default_configurations_of_the_chart_run(api, install, raft):
    values = f"server.ha.enabled={raft},server.ha.raft.enabled={raft},server.ha.replicas=1"
    (pod,) = install(f"raft-{raft}", f"--set={values},injector.enabled=false")
    assert pod.probe() == 2
    unseal(pod, initialize(pod))
    if raft == "true":
        await_that("the label", lambda: selected(api, "raft-true-openbao-active") == {pod.name})
    pod.stop()


def test_development_mode_of_the_chart_has_kv_version_2(install):
    (pod,) = install("dev", "--set=server.dev.enabled=true,injector.enabled=false")
    await_that("the root token", lambda: pod.cli("login", "root"))
    assert pod.cli("secrets", "list", "-format=json")["secret/"]["options"] == {"version": "2"}
    pod.stop()
