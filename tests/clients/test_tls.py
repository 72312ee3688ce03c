"""A cluster whose API speaks TLS."""

import collections
import http.client
import shutil
import signal
import ssl
import threading

import requests
import pytest

from servers import Bao, Tls
from waiting import await_that


@pytest.fixture
def cluster(fresh_cluster, tls):
    cluster = fresh_cluster(tls=tls)
    cluster.mount_kv()
    return cluster


def test_three_nodes_over_tls(cluster, tmp_path):
    for node in cluster.nodes:
        bao = Bao(node, cluster.root_token)
        bao.run("kv", "put", f"kv/{node.name}", "a=1")
        assert bao.json("kv", "get", "-format=json", f"kv/{node.name}")["data"] == {"a": "1"}
    bao = Bao(cluster.await_active(), cluster.root_token)
    bao.run("operator", "raft", "snapshot", "save", tmp_path / "s.snap")
    bao.run("operator", "raft", "snapshot", "restore", tmp_path / "s.snap")


def test_client_without_the_authority_refuses_the_server(cluster):
    bao = Bao(cluster.await_active(), cluster.root_token)
    del bao.environment["BAO_CACERT"]
    assert "certificate" in bao.run("kv", "get", "kv/x", code=2)


def test_plain_http_on_the_tls_port_is_refused(cluster):
    node = cluster.await_active()
    plain = node.address.replace("https", "http")
    try:
        answer = requests.get(f"{plain}/v1/sys/health", timeout=10)
        assert answer.status_code == 400
    except requests.exceptions.ConnectionError:
        pass
    assert node.health() == 200


def test_join_without_the_authority_is_refused(cluster, fresh_cluster, tls):
    joiner = fresh_cluster(size=1, formed=False, tls=tls).nodes[0].start()
    body = {"leader_api_addr": cluster.await_active().address}
    answer = joiner.request("POST", "sys/storage/raft/join", json=body)
    assert answer.status_code == 500
    assert "failed to join raft cluster" in answer.json()["errors"][0]


def shown_certificate(node):
    """What a new connection is shown."""
    return ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate(("127.0.0.1", node.port)))


def write_over(connection, token):
    connection.request("PUT", "/v1/kv/x", '{"a": "1"}', {"X-Vault-Token": token})
    answer = connection.getresponse()
    answer.read()
    return answer.status


def test_certificates_are_read_again_without_a_dropped_connection(fresh_cluster, tmp_path):
    own, others = Tls(tmp_path / "own"), Tls(tmp_path / "other")
    cluster = fresh_cluster(size=1, tls=own)
    cluster.mount_kv()
    node, first = cluster.nodes[0], shown_certificate(cluster.nodes[0])
    anybody = ssl._create_unverified_context()
    stopped, failures, counts = threading.Event(), [], collections.Counter()

    def client(keeps_connection):
        connection = http.client.HTTPSConnection("127.0.0.1", node.port, context=anybody)
        connection.connect()
        socket = connection.sock
        while not stopped.is_set():
            try:
                assert write_over(connection, cluster.root_token) == 204
                counts[keeps_connection] += 1
                if keeps_connection:
                    assert connection.sock is socket, "the connection was dropped"
                else:
                    connection.close()
            except Exception as error:
                failures.append((keeps_connection, repr(error)))
                return
        if keeps_connection:
            failures.extend([] if socket.getpeercert(True) == first else ["another certificate"])

    def reload(said):
        before = node.log.read_text().count(said)
        node.process.send_signal(signal.SIGHUP)
        await_that(said, lambda: node.log.read_text().count(said) > before)

    clients = [threading.Thread(target=client, args=(keeps,)) for keeps in (True, True, False)]
    for thread in clients:
        thread.start()
    try:
        shutil.copy(others.certificate, own.certificate)
        # Half of a pair: what is in force stays.
        reload("failed to reload certificates")
        assert shown_certificate(node) == first
        shutil.copy(others.key, own.key)
        reload("certificates reloaded")
        second = shown_certificate(node)
        assert second != first
        own.certificate.write_text("-----BEGIN CERTIFICATE-----\nnonsense\n")
        reload("failed to reload certificates")
        assert shown_certificate(node) == second
        assert str(own.certificate) in node.log.read_text()
        before = dict(counts)
        await_that("all to go on", lambda: all(counts[k] > before[k] + 10 for k in before))
    finally:
        stopped.set()
        for thread in clients:
            thread.join()
        shutil.copy(others.certificate, own.certificate)
    assert failures == []
