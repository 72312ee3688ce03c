"""What ACME validation connects to: a name server and a web server on a loopback address.

Validation always uses ports 80 and 443, so each test has an address of its own."""

import contextlib
import errno
import random
import socketserver
import ssl
import threading
from http.server import BaseHTTPRequestHandler

import pytest
from dnslib import QTYPE, RCODE, RR, SOA, TXT, A, DNSRecord

DOMAIN = "example.test"
WWW = f"www.{DOMAIN}"
WELL_KNOWN = ".well-known/acme-challenge"
DNS_PORT = 8053
ADVICE = (
    "ACME validation needs ports 80 and 443: run the tests as root, "
    "or run `sysctl net.ipv4.ip_unprivileged_port_start=80`"
)


class TcpServer(socketserver.ThreadingTCPServer):
    """Unlike http.server's, it does not ask the system's resolver for its own name."""

    allow_reuse_address = daemon_threads = True
    request_queue_size = 128


class Names(socketserver.BaseRequestHandler):
    def handle(self):
        packet, connection = self.request
        connection.sendto(self.server.site.resolve(DNSRecord.parse(packet)), self.client_address)


class Pages(BaseHTTPRequestHandler):
    def do_GET(self):
        site, host = self.server.site, self.headers["Host"]
        site.fetches.append((host, self.server.server_address[1], self.path))
        site.responsive.wait()
        status, text = site.pages.get(host, site.file)(self.path)
        # The node that asked may be dead by now.
        with contextlib.suppress(OSError):
            self.send_response(status)
            if 300 <= status < 400:
                self.send_header("Location", text)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


class Site(contextlib.ExitStack):
    """Every name in DOMAIN has the site's address, and no other name exists."""

    def __init__(self, folder, seed):
        super().__init__()
        self.webroot, self.records = folder / "webroot", folder / "records"
        (self.webroot / WELL_KNOWN).mkdir(parents=True)
        # A file for each name, with a line for each TXT record.
        self.records.mkdir()
        # By Host header, a function from a path to a status and a body or redirect target.
        self.pages = {}
        # The Host header, port and path of each request.
        self.fetches = []
        self.responsive = threading.Event()
        self.responsive.set()
        self.callback(self.responsive.set)
        self.claim_address(random.Random(seed))
        self.resolver = f"{self.address}:{DNS_PORT}"

    def claim_address(self, generator):
        """The name server's port reserves the address against other runs of the same test."""
        for _ in range(20):
            self.address = "127." + ".".join(str(generator.randint(1, 254)) for _ in range(3))
            try:
                return self.serve(socketserver.UDPServer((self.address, DNS_PORT), Names))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
        raise AssertionError(f"UDP port {DNS_PORT} is in use on every loopback address")

    def serve(self, server):
        server.site = self
        self.enter_context(server)
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        self.callback(server.shutdown)

    def listen(self, port=80, tls=None):
        try:
            server = TcpServer((self.address, port), Pages)
        except PermissionError:
            pytest.fail(ADVICE)
        if tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(tls.certificate, tls.key)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        self.serve(server)

    def resolve(self, query):
        reply, name, kind = query.reply(), query.q.qname, query.q.qtype
        records, found = self.records / str(name).lower().rstrip("."), []
        if not name.matchSuffix(DOMAIN):
            reply.header.rcode = RCODE.NXDOMAIN
        elif kind == QTYPE.A:
            found = [A(self.address)]
        elif kind == QTYPE.TXT and records.exists():
            found = [TXT(line) for line in records.read_text().split()]
        elif kind == QTYPE.SOA and name == DOMAIN:
            found = [SOA(DOMAIN, DOMAIN, (1, 60, 60, 60, 0))]
        reply.add_answer(*(RR(name, kind, rdata=data) for data in found))
        return reply.pack()

    def file(self, path):
        file = self.webroot / WELL_KNOWN / path.rpartition("/")[2]
        return (200, file.read_text()) if file.is_file() else (404, "")

    def publish(self, token, text):
        (self.webroot / WELL_KNOWN / token).write_text(text)


@pytest.fixture
def site(tmp_path_factory, request):
    """Serves its webroot on port 80."""
    with Site(tmp_path_factory.mktemp("site"), request.node.nodeid) as site:
        site.listen()
        yield site
