"""ACME accounts, orders and binding keys move from OpenBao, or IMPORT_SOURCE, and back."""

import os

import pytest
from acme_clients import Account, Certbot, Pki, csr, problem
from acme_sites import WWW, site  # noqa: F401
from proxies import balancer
from servers import free_port
from sessions import restore, root_of
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("is the other side here")

SOURCE = os.environ.get("IMPORT_SOURCE", "openbao")
ROLE = "roles/web/"


class Work:
    """What one server leaves for the next."""

    def __init__(self, pki):
        self.pki, self.spent, self.unused = pki, pki.binding(ROLE), pki.binding(ROLE)
        self.account = Account(pki, ROLE).register(self.spent)
        self.valid, self.certificate = self.account.obtain()
        self.ready, self.pending = self.account.ready_order(WWW), self.account.order(WWW)
        self.closed = Account(pki, ROLE).register(pki.binding(ROLE))
        self.closed.ok(self.closed.kid, {"status": "deactivated"})
        self.config = pki.send("GET", "config/acme").json()["data"]

    def check(self):
        pki, account = self.pki, self.account
        config = pki.send("GET", "config/acme").json()["data"]
        for name in config.keys() & self.config.keys():
            # Vault shows an empty list as null.
            assert (config[name] or None) == (self.config[name] or None), name
        assert pki.unused_bindings() == [self.unused["id"]]
        assert problem(Account(pki, ROLE).try_to_register(self.spent))
        Account(pki, ROLE).register(self.unused)
        assert problem(self.closed.try_to_order(WWW)) == "unauthorized"
        found = Account(pki, ROLE, account.key).post("new-account", {"onlyReturnExisting": True})
        assert found.headers["Location"] == account.kid
        assert account.download(self.valid) == self.certificate
        account.await_status(account.accept(self.pending)["url"], "ready")
        for order in (self.ready, self.pending):
            account.ok(order["finalize"], csr(WWW))
            account.download(order).verify_directly_issued_by(pki.root)
        assert account.revoke(self.certificate).ok
        assert self.certificate.serial_number in pki.revoked()


def move(pki, target):
    source, query = pki.cluster, "?format=vault" * (target.kind == "vault")
    archive = root_of(source).send("GET", f"sys/storage/raft/snapshot{query}").content
    source.stop_all()
    restore(target, archive, source.keys, source.root_token)
    pki.cluster = target
    await_that("the mount", lambda: pki.send("GET", "config/acme").ok)


def test_certbot_renews_with_one_account_on_each_side(fresh_cluster, site, tmp_path):  # noqa: F811
    source, holdfast, back = (
        fresh_cluster(1, formed=False, kind=kind).form(1, 1)
        for kind in (SOURCE, "holdfast", SOURCE)
    )
    # An account's URL contains the mount's address, so the balancer keeps its port.
    port = free_port()
    with balancer(source.nodes, tmp_path, port) as address:
        pki = Pki(source, site, address, eab_policy="always-required", allowed_issuers="first")
        certbot = Certbot(pki, tmp_path, ROLE)
        certificate, work = certbot.obtain(WWW, binding=pki.binding(ROLE)), Work(pki)

    for target in (holdfast, back):
        move(pki, target)
        if target is holdfast:
            reported = root_of(target).get("sys/storage/raft/restore/status")["unsupported"]
            assert pki.path not in str(reported), reported
        work.check()
        # Each side must read the configuration as the other stores it.
        pki.put("config/acme", allowed_roles="web", default_directory_policy="forbid")
        # Without a binding key, certbot cannot have registered another account.
        with balancer(target.nodes, tmp_path, port):
            certbot.revoke()
            assert certificate.serial_number in pki.revoked()
            certificate = certbot.renew()
        certificate.verify_directly_issued_by(pki.root)
        assert certificate.serial_number not in pki.revoked()
        work = Work(pki)
