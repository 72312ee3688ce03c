"""A PKI mount with ACME, and its clients: certbot, lego and one that signs any request."""

import base64
import hashlib
import hmac
import ipaddress
import json
import os
import pathlib
import subprocess
import sys
import uuid

from acme_sites import DOMAIN, WWW
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from logins import Key, encode
from proxies import installed
from replicas import post
from servers import die_with_parent
from waiting import await_that

DER = serialization.Encoding.DER
CERTBOT = pathlib.Path(sys.executable).with_name("certbot")
CONTACT = f"admin@{DOMAIN}"


class Pki:
    """A new mount with the issuer `first` and the role `web`. Clients know it at `address`."""

    def __init__(self, cluster, site, address=None, **config):
        self.cluster, self.site, self.path = cluster, site, f"pki-{uuid.uuid4().hex[:8]}"
        self.origin = f"{address or cluster.nodes[-1].address}/v1/"
        tuning = {"max_lease_ttl": "8760h"}
        if cluster.kind != "holdfast":
            tuning["allowed_response_headers"] = ["Replay-Nonce", "Link", "Location"]
        post(cluster, f"sys/mounts/{self.path}", type="pki", config=tuning)
        self.root = self.add_issuer("first")
        self.put("config/cluster", path=self.origin + self.path)
        self.put("roles/web", allowed_domains=DOMAIN, allow_subdomains=True, key_type="any")
        if cluster.kind == "vault":
            # By default, Vault validates no loopback address.
            config["challenge_permitted_ip_ranges"] = site.address
        self.put("config/acme", enabled=True, dns_resolver=site.resolver, **config)

    def put(self, path, /, **body):
        response = self.send("POST", path, **body)
        assert response.ok, (path, response.text)
        return response.content and response.json()["data"]

    def send(self, method, path, /, **body):
        node, token = self.cluster.living[-1], self.cluster.root_token
        return node.request(method, f"{self.path}/{path}", token, json=body or None)

    def add_issuer(self, name):
        fields = {"common_name": name, "issuer_name": name, "key_type": "ec", "ttl": "8000h"}
        made = self.put("root/generate/internal", **fields)
        return x509.load_pem_x509_certificate(made["certificate"].encode())

    def url(self, name="directory", prefix=""):
        return f"{self.origin}{self.path}/{prefix}acme/{name}"

    def binding(self, prefix=""):
        return self.put(f"{prefix}acme/new-eab")

    def unused_bindings(self):
        return self.send("LIST", "eab").json().get("data", {}).get("keys", [])

    def revoked(self, issuer="first"):
        """The serial numbers in the CRL, which every living node must agree on."""
        path = f"{self.path}/issuer/{issuer}/crl/der"
        lists = [node.request("GET", path).content for node in self.cluster.living]
        found = [{it.serial_number for it in x509.load_der_x509_crl(der)} for der in lists]
        assert all(serials == found[0] for serials in found), found
        return found[0]


def names_of(certificate):
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return {str(name.value) for name in names}


def run(command, succeeds, **environment):
    done = subprocess.run(
        list(map(str, command)),
        env={"PATH": os.environ["PATH"]} | environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=180,
        check=False,
        preexec_fn=die_with_parent,
    )
    assert (done.returncode == 0) == succeeds, done.stdout + done.stderr
    return done.stdout + done.stderr


class Certbot:
    """Keeps one certificate. Its standalone server is not used, because that asks the system's
    resolver for the name of its address."""

    def __init__(self, pki, folder, prefix="", tls=None):
        self.site, self.folder, self.server = pki.site, folder / "certbot", pki.url(prefix=prefix)
        self.file = self.folder / "live" / "site" / "cert.pem"
        self.environment = {"REQUESTS_CA_BUNDLE": str(tls.certificate)} if tls else {}

    def run(self, *arguments, succeeds=True):
        folders = [f"--{kind}-dir={self.folder}" for kind in ("config", "work", "logs")]
        command = [CERTBOT, *arguments, "--non-interactive", f"--server={self.server}", *folders]
        return run(command, succeeds, HOME=str(self.folder), **self.environment)

    def certificate(self):
        return x509.load_pem_x509_certificate(self.file.read_bytes())

    def obtain(self, *names, challenge="http-01", binding=None, succeeds=True):
        """Returns the certificate, or the output of a run that must fail."""
        record = f"{self.site.records}/_acme-challenge.$CERTBOT_DOMAIN"
        hook = f"--manual-auth-hook=sh -c 'echo $CERTBOT_VALIDATION >> {record}'"
        flags = {
            "http-01": ["--webroot", f"--webroot-path={self.site.webroot}"],
            "dns-01": ["--manual", "--preferred-challenges=dns", hook],
        }[challenge]
        if binding:
            flags += [f"--eab-kid={binding['id']}", f"--eab-hmac-key={binding['key']}"]
        flags += ["--agree-tos", f"--email={CONTACT}", "--no-eff-email", "--cert-name=site"]
        output = self.run("certonly", *flags, "-d", ",".join(names), succeeds=succeeds)
        return self.certificate() if succeeds else output

    def renew(self, force=True):
        self.run("renew", "--no-random-sleep-on-renew", *["--force-renewal"] * force)
        return self.certificate()

    def revoke(self, *flags):
        self.run("revoke", f"--cert-path={self.file}", "--no-delete-after-revoke", *flags)


class Lego:
    """Keeps one certificate."""

    def __init__(self, pki, folder, prefix="", tls=None):
        self.site, self.folder, self.server = pki.site, folder / "lego", pki.url(prefix=prefix)
        self.folder.mkdir()
        hook = self.folder / "hook"
        hook.write_text(f'#!/bin/sh\necho "$3" > "{self.site.records}/${{2%.}}"\n')
        hook.chmod(0o700)
        self.environment = {"EXEC_PATH": str(hook), "EXEC_POLLING_INTERVAL": "1"}
        if tls:
            self.environment["LEGO_CA_CERTIFICATES"] = str(tls.certificate)

    def run(self, *arguments, succeeds=True):
        command = [installed("lego"), f"--server={self.server}", f"--path={self.folder}"]
        command += [f"--dns.resolvers={self.site.resolver}", f"--email={CONTACT}", "--accept-tos"]
        return run([*command, *self.flags, *arguments], succeeds, **self.environment)

    def certificate(self):
        return x509.load_pem_x509_certificate(self.file.read_bytes())

    def obtain(self, *names, challenge="http-01", binding=None, succeeds=True):
        """Returns the certificate, or the output of a run that must fail."""
        self.file = self.folder / "certificates" / f"{names[0].replace('*', '_')}.crt"
        self.flags = [f"--domains={name}" for name in names] + {
            "http-01": ["--http", f"--http.webroot={self.site.webroot}"],
            "dns-01": ["--dns=exec", "--dns.disable-cp"],
            "tls-alpn-01": ["--tls", f"--tls.port={self.site.address}:443"],
        }[challenge]
        if binding:
            self.flags += ["--eab", f"--kid={binding['id']}", f"--hmac={binding['key']}"]
        output = self.run("run", succeeds=succeeds)
        return self.certificate() if succeeds else output

    def renew(self):
        self.run("renew", "--days=9999", "--no-random-sleep")
        return self.certificate()

    def revoke(self):
        self.run("revoke", "--keep")


def jwk_of(key):
    return {name: value for name, value in sorted(key.jwk.items()) if name not in key.header}


def jws(sign, header, payload):
    """A `payload` of None makes a POST-as-GET request."""
    parts = {"protected": encode(header), "payload": "" if payload is None else encode(payload)}
    return parts | {"signature": encode(sign(".".join(parts.values()).encode()))}


def problem(response):
    """The type of an ACME error, without its prefix."""
    assert response.status_code >= 400, response.text
    assert response.headers["Content-Type"] == "application/problem+json", response.text
    return response.json()["type"].removeprefix("urn:ietf:params:acme:error:")


def general_name(name):
    if not isinstance(name, str):
        return name
    return x509.IPAddress(ipaddress.ip_address(name)) if name[0].isdigit() else x509.DNSName(name)


def csr(*names, key=None, extensions=()):
    """The payload of a finalize request."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    for extension in (x509.SubjectAlternativeName(map(general_name, names)), *extensions):
        builder = builder.add_extension(extension, critical=False)
    private = key.private if key else ec.generate_private_key(ec.SECP256R1())
    return {"csr": encode(builder.sign(private, hashes.SHA256()).public_bytes(DER))}


class Account:
    """Signs with its key's JWK until it registers. Like a balancer, it can send a request for the
    mount's address to any node; the default is the last living one."""

    def __init__(self, pki, prefix="", key=None):
        self.pki, self.prefix, self.key, self.kid = pki, prefix, key or Key(), None

    def url(self, name):
        return name if "://" in name else self.pki.url(name, self.prefix)

    def request(self, method, name, node=None, **options):
        node = node or self.pki.cluster.living[-1]
        return node.request(method, self.url(name).removeprefix(self.pki.origin), **options)

    def nonce(self, node=None):
        return self.request("HEAD", "new-nonce", node).headers["Replay-Nonce"]

    def sign(self, name, payload=None, nonce=None, **header):
        signer = {"kid": self.kid} if self.kid else {"jwk": jwk_of(self.key)}
        own = {"alg": self.key.header["alg"], "nonce": nonce or self.nonce(), "url": self.url(name)}
        return jws(self.key.sign, own | signer | header, payload)

    def send(self, name, signed, node=None):
        headers = {"Content-Type": "application/jose+json"}
        response = self.request("POST", name, node, data=json.dumps(signed), headers=headers)
        if self.pki.cluster.kind == "holdfast":
            assert "Replay-Nonce" in response.headers, (response.status_code, response.text)
        return response

    def post(self, name, payload=None, nonce=None, node=None):
        return self.send(name, self.sign(name, payload, nonce), node)

    def ok(self, name, payload=None):
        response = self.post(name, payload)
        assert response.ok, (name, response.text)
        return response.json()

    def try_to_register(self, binding=None):
        payload = {"termsOfServiceAgreed": True, "contact": [f"mailto:{CONTACT}"]}
        if binding:
            secret = base64.urlsafe_b64decode(binding["key"] + "==")
            header = {"alg": "HS256", "kid": binding["id"], "url": self.url("new-account")}
            payload["externalAccountBinding"] = jws(
                lambda message: hmac.digest(secret, message, "sha256"), header, jwk_of(self.key)
            )
        return self.post("new-account", payload)

    def register(self, binding=None):
        response = self.try_to_register(binding)
        assert response.status_code == 201, response.text
        self.kid = response.headers["Location"]
        return self

    def try_to_order(self, *names, **fields):
        identifiers = [{"type": "ip" if it[0].isdigit() else "dns", "value": it} for it in names]
        return self.post("new-order", {"identifiers": identifiers} | fields)

    def order(self, *names, **fields):
        response = self.try_to_order(*names, **fields)
        assert response.status_code == 201, response.text
        return response.json() | {"url": response.headers["Location"]}

    def challenge(self, authorization, kind="http-01"):
        (found,) = (it for it in self.ok(authorization)["challenges"] if it["type"] == kind)
        return found

    def key_authorization(self, challenge):
        jwk = json.dumps(jwk_of(self.key), separators=(",", ":"))
        return f"{challenge['token']}.{encode(hashlib.sha256(jwk.encode()).digest())}"

    def accept(self, order):
        """Publishes the response to each http-01 challenge, and asks for its validation."""
        for authorization in order["authorizations"]:
            challenge = self.challenge(authorization)
            self.pki.site.publish(challenge["token"], self.key_authorization(challenge))
            self.ok(challenge["url"], {})
        return order

    def await_status(self, url, status):
        await_that(f"{url} to be {status}", lambda: self.ok(url)["status"] == status)

    def ready_order(self, *names, **fields):
        order = self.accept(self.order(*names, **fields))
        self.await_status(order["url"], "ready")
        return order

    def download(self, order):
        chain = self.post(self.ok(order["url"])["certificate"])
        assert chain.headers["Content-Type"] == "application/pem-certificate-chain", chain.text
        return x509.load_pem_x509_certificate(chain.content)

    def obtain(self, name=WWW, key=None):
        """Returns the order and its certificate."""
        order = self.ready_order(name)
        self.ok(order["finalize"], csr(name, key=key))
        return order, self.download(order)

    def revoke(self, certificate, **fields):
        return self.post(
            "revoke-cert", {"certificate": encode(certificate.public_bytes(DER))} | fields
        )
