"""The dashboard and the alert rules in a real Prometheus. `make monitoring` runs this file."""

import json
import math
import re
from functools import partial

import pytest
import requests
import yaml
from packages import PACKAGING
from replicas import post, replicate, save
from servers import free_port, start_process
from waiting import await_that

RULES = PACKAGING / "monitoring" / "alerts.yml"
DASHBOARD = json.loads((PACKAGING / "monitoring" / "dashboard.json").read_text())


class Prometheus:
    def __init__(self, directory, clusters):
        jobs = [
            {
                "job_name": job,
                "metrics_path": "/v1/sys/metrics",
                "authorization": {"credentials": cluster.root_token},
                "static_configs": [{"targets": [f"127.0.0.1:{n.port}" for n in cluster.nodes]}],
            }
            for job, cluster in clusters.items()
        ]
        intervals = {"scrape_interval": "2s", "evaluation_interval": "2s"}
        config = {"global": intervals, "rule_files": [str(RULES)], "scrape_configs": jobs}
        (directory / "prometheus.yml").write_text(json.dumps(config))
        self.address = f"127.0.0.1:{free_port()}"
        flags = {
            "config.file": directory / "prometheus.yml",
            "storage.tsdb.path": directory / "tsdb",
            "web.listen-address": self.address,
        }
        with (directory / "prometheus.log").open("wb") as log:
            command = ["prometheus", *(f"--{name}={value}" for name, value in flags.items())]
            self.process = start_process(command, log)

    def get(self, path, **parameters):
        answer = requests.get(f"http://{self.address}/api/v1/{path}", parameters, timeout=30)
        assert answer.ok, answer.text
        return answer.json()["data"]

    def query(self, expression, job=""):
        """The labels and value of each series that has a number."""
        expression = expression.replace("$job", job).replace("$__rate_interval", "20s")
        series = self.get("query", query=expression)["result"]
        values = [(each["metric"], float(each["value"][1])) for each in series]
        return [(labels, value) for labels, value in values if math.isfinite(value)]

    def alerts(self, job):
        """Pending and firing."""
        labels = [alert["labels"] for alert in self.get("alerts")["alerts"]]
        return {each["alertname"] for each in labels if each["job"] == job}


@pytest.fixture
def clusters(fresh_cluster, tmp_path):
    primary, secondary = fresh_cluster(snapshot_threshold=16), fresh_cluster(size=1)
    primary.mount_kv()
    post(primary, "sys/quotas/lease-count/global", max_leases=100)
    post(primary, "auth/token/create", policies=["default"])
    post(primary, "sys/mounts/database", type="database")
    post(primary, "sys/mounts/pki", type="pki", config={"max_lease_ttl": "9000h"})
    post(primary, "pki/root/generate/internal", common_name="Root", ttl="9000h")
    primary.await_active().request("GET", "pki/crl").raise_for_status()
    save(primary)
    schedule = {"interval": "24h", "storage_type": "local", "local_max_space": 1 << 30}
    schedule |= {"path_prefix": str(tmp_path), "continuous": True}
    path = "sys/storage/raft/snapshot-auto/config/daily"
    primary.await_active().request("PUT", path, primary.root_token, json=schedule)
    # A DR secondary serves no tokens.
    (node,) = secondary.nodes
    node.stop()
    stanza = 'listener "tcp" {\n  telemetry { unauthenticated_metrics_access = true }'
    node.config.write_text(node.config.read_text().replace('listener "tcp" {', stanza))
    node.start().unseal(secondary.keys[:3])
    secondary.await_active()
    replicate(primary, secondary)

    shared = fresh_cluster(size=1, formed=False)
    (node,) = shared.nodes
    node.config.write_text('storage "inmem" {}\nha_' + node.config.read_text())
    return {"holdfast": primary, "holdfast-dr": secondary, "holdfast-shared": shared.form()}


@pytest.fixture
def prometheus(clusters, tmp_path):
    prometheus = Prometheus(tmp_path, clusters)
    yield prometheus
    prometheus.process.kill()
    prometheus.process.wait()


def test_every_query_has_data_and_alerts_follow_failures(clusters, prometheus):
    primary = clusters["holdfast"]

    def under_load(expression, job):
        node = primary.await_active()
        node.request("PUT", "kv/a", primary.root_token, json={"b": "c"}).raise_for_status()
        return prometheus.query(expression, job)

    panels = {
        panel["title"]: panel["targets"] for panel in DASHBOARD["panels"] if "targets" in panel
    }
    for title, targets in panels.items():
        job = "holdfast-dr" if title.startswith("Secondary") else "holdfast"
        for target in targets:
            series = await_that(title, partial(under_load, target["expr"], job))
            legend = set(re.findall(r"{{(\w+)}}", target.get("legendFormat", "")))
            assert all(legend <= set(labels) for labels, _ in series), title

    def stats():
        titles = ("Active nodes", "Unsealed nodes", "Members", "Failure tolerance")
        return [prometheus.query(panels[title][0]["expr"], "holdfast")[0][1] for title in titles]

    await_that("a healthy cluster", lambda: stats() == [1, 3, 3, 1])
    variable = DASHBOARD["templating"]["list"][-1]["query"]
    metric, label = re.fullmatch(r"label_values\((\w+), (\w+)\)", variable).groups()
    assert set(prometheus.get(f"label/{label}/values", **{"match[]": metric})) == set(clusters)

    # A rule over a misspelled metric would pass its unit test and never fire.
    for rule in yaml.safe_load(RULES.read_text())["groups"][0]["rules"]:
        for name in re.findall(r"(?:vault|holdfast)_\w+", rule["expr"]):
            await_that(name, partial(under_load, name, ""))
    (group,) = prometheus.get("rules")["groups"]
    assert {rule["health"] for rule in group["rules"]} == {"ok"}

    # The test machine's disk may be slow or nearly full.
    def alerts():
        return prometheus.alerts("holdfast") - {"HoldfastSlowDisk", "HoldfastDiskSpaceLow"}

    await_that("no alert", lambda: not alerts())
    first, second = primary.standbys()
    first.kill()
    degraded = {"HoldfastNodeDown", "HoldfastMemberUnhealthy", "HoldfastNoFailureTolerance"}
    await_that("alerts for one failure", lambda: alerts() == degraded)
    second.kill()
    await_that("an alert for the lost quorum", lambda: "HoldfastNoActiveNode" in alerts())
    await_that(
        "the DR alert", lambda: "HoldfastReplicationStopped" in prometheus.alerts("holdfast-dr")
    )
