"""Pod labels and pod discovery, against a double of the Kubernetes API."""

import json

import pytest
from logins import Handler, Provider
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("it reads the service account from a fixed path")

PODS = "/api/v1/namespaces/prod/pods"


class PodHandler(Handler):
    def do_GET(self):
        assert self.path.startswith(f"{PODS}?")
        self.reply(200, {"items": self.server.pods})

    def do_PATCH(self):
        patch = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        assert self.headers["Content-Type"] == "application/merge-patch+json"
        self.server.seen.append(self.path)
        self.server.responsive.wait()
        if self.headers["Authorization"] != "Bearer valid":
            return self.reply(401, {"reason": "Unauthorized"})
        self.server.labels[self.path.removeprefix(f"{PODS}/")] = patch["metadata"]["labels"]
        self.reply(200, {})

    def reply(self, status, document):
        body = json.dumps(document).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class Api(Provider):
    def __init__(self, tls, account):
        super().__init__(tls)
        self.RequestHandlerClass = PodHandler
        self.account, self.pods, self.labels = account, [], {}
        for name, text in {"ca.crt": self.ca, "namespace": "prod", "token": "valid"}.items():
            (account / name).write_text(text)

    def admit(self, node, stanza=""):
        node.environment |= {
            "KUBERNETES_SERVICE_HOST": "127.0.0.1",
            "KUBERNETES_SERVICE_PORT": str(self.server_port),
            "HOLDFAST_K8S_ACCOUNT_PATH": str(self.account),
            "BAO_K8S_POD_NAME": node.name,
        }
        with node.config.open("a") as config:
            config.write(f'service_registration "kubernetes" {{ {stanza} }}\n')

    def flags(self, node):
        """The labels that are true, without their prefix."""
        labels = self.labels[node.name].items()
        true = {name for name, value in labels if value == "true"}
        return {name.removeprefix("openbao-") for name in true if name.startswith("openbao-")}

    def await_flags(self, node, *flags):
        await_that(f"{node.name} to be labelled {flags}", lambda: self.flags(node) == set(flags))


@pytest.fixture
def api(tls, tmp_path):
    with Api(tls, tmp_path) as api:
        yield api


def test_labels_follow_init_unseal_failover_and_shutdown(fresh_cluster, api):
    cluster = fresh_cluster(size=2, formed=False, server_stabilization_time='"1s"')
    first, second = cluster.nodes
    for node in cluster.nodes:
        api.admit(node, 'pod_name = "overridden"')
    first.start()
    api.await_flags(first, "sealed")
    cluster.initialise(1, 1)
    api.await_flags(first, "initialized", "sealed")
    first.unseal(cluster.keys)
    api.await_flags(first, "initialized", "active")
    values = {"active": "true", "initialized": "true", "perf-standby": "false", "sealed": "false"}
    values["version"] = first.seal_status()["version"]
    assert api.labels[first.name] == {
        f"{prefix}-{name}": value
        for prefix in ("openbao", "vault")
        for name, value in values.items()
    }

    cluster.add([second], 1)
    (standby,) = cluster.standbys()
    api.await_flags(standby, "initialized")
    former = cluster.await_active()
    former.request("PUT", "sys/step-down", cluster.root_token).raise_for_status()
    api.await_flags(standby, "initialized", "active")
    api.await_flags(former, "initialized")
    standby.stop()
    api.await_flags(standby, "initialized", "sealed")


def test_unavailable_api_blocks_nothing_and_labels_catch_up(fresh_cluster, api):
    cluster = fresh_cluster(size=1, formed=False)
    (node,) = cluster.nodes
    api.admit(node)
    (api.account / "token").write_text("expired")
    api.responsive.clear()
    cluster.form(1, 1)
    cluster.mount_kv()
    await_that("a patch", lambda: api.seen)
    api.responsive.set()
    await_that("a warning", lambda: "status 401 Unauthorized" in node.log.read_text())
    assert not api.labels
    (api.account / "token").write_text("valid")
    api.await_flags(node, "initialized", "active")

    node.kill()
    node.start()
    api.await_flags(node, "initialized", "sealed")


def test_stanza_names_the_pod_if_the_environment_does_not(fresh_cluster, api):
    (node,) = fresh_cluster(size=1, formed=False).nodes
    api.admit(node, 'namespace = "other", pod_name = "named"')
    del node.environment["BAO_K8S_POD_NAME"]
    node.start()
    assert await_that("a patch", lambda: api.seen)[0] == "/api/v1/namespaces/other/pods/named"


def test_bootstrap_expect_counts_pods_that_are_not_ready(fresh_cluster, api):
    """A pod is ready once it is unsealed, so waiting for ready pods would never allow init."""
    cluster = fresh_cluster(size=2, formed=False, bootstrap_expect=2)
    first, second = cluster.nodes
    conditions = [{"type": "Ready", "status": "False"}]
    api.pods = [{"status": {"phase": "Running", "podIP": "127.0.0.1", "conditions": conditions}}]
    for node, other in ((first, second), (second, first)):
        api.admit(node)
        node.retry_join(
            auto_join="provider=k8s", auto_join_scheme="http", auto_join_port=other.port
        )
        node.start()

    def init():
        """A target that takes 2.5 s counts as absent. Only that refusal may be repeated."""
        answer = first.request("PUT", "sys/init", json={"secret_shares": 1, "secret_threshold": 1})
        return "start the others first" not in answer.text and answer.json()

    answer = await_that("init to see both pods", init)
    assert "errors" not in answer
    first.unseal(answer["keys"])
    await_that("a challenge", lambda: second.seal_status()["initialized"])
