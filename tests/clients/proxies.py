"""nginx and HAProxy in front of nodes, with nothing but the least configuration."""

import contextlib
import os
import re
import shutil
import socket

from servers import REPOSITORY, free_port, start_process
from waiting import await_that

TOOLS = REPOSITORY / "target" / "tools"
NGINX = """daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{}}
http {{
  access_log off;
  client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .;
  scgi_temp_path .;
  server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://127.0.0.1:{behind}; }} }}
}}
"""
HAPROXY = """global
  maxconn 100
listen holdfast
  mode http
  timeout connect 5s
  timeout client 30s
  timeout server 30s
  bind 127.0.0.1:{port}
  server node 127.0.0.1:{behind}
"""
BALANCER = """global
  maxconn 100
  log stdout format raw local0
listen holdfast
  mode http
  log global
  log-format "served %s %HM %ST"
  timeout connect 5s
  timeout client 60s
  timeout server 60s
  bind 127.0.0.1:{port}
  balance roundrobin
  retries 10
  retry-on conn-failure empty-response 503
  option redispatch 1
"""


def installed(name):
    """The path of a program from a Debian package, which `make tools` may have unpacked."""
    tools = TOOLS / name / "usr"
    program = shutil.which(name, path=f"{tools}/sbin:{tools}/bin:{os.environ['PATH']}:/usr/sbin")
    assert program, f"{name} is missing: `make tools` installs it"
    return program


def proxy(name, node, folder):
    """A context that yields the proxy's address."""
    port, template = free_port(), {"nginx": NGINX, "haproxy": HAPROXY}[name]
    return serving(name, template.format(port=port, behind=node.port), port, folder)


def balancer(nodes, folder, port=None):
    """A context that yields the address of an HAProxy that sends each request to the next node."""
    port = port or free_port()
    servers = "".join(f"  server {node.name} 127.0.0.1:{node.port}\n" for node in nodes)
    return serving("haproxy", BALANCER.format(port=port) + servers, port, folder)


def balanced(folder):
    """The node, method and status of each request that the balancer has logged."""
    return re.findall(r"served (\w+) (\w+) (\d+)", (folder / "proxy.log").read_text())


@contextlib.contextmanager
def serving(name, configuration, port, folder):
    config = folder / "proxy.conf"
    flags = {"nginx": ["-e", "stderr", "-p", folder, "-c", config], "haproxy": ["-f", config]}[name]
    config.write_text(configuration)
    libraries = ":".join({str(it.parent) for it in (TOOLS / name).rglob("*.so*")})
    with (folder / "proxy.log").open("ab") as log:
        process = start_process([installed(name), *flags], log, {"LD_LIBRARY_PATH": libraries})
    try:
        await_that(name, lambda: not socket.create_connection(("127.0.0.1", port)).close())
        yield f"http://127.0.0.1:{port}"
    finally:
        process.kill()
        process.wait()
        print((folder / "proxy.log").read_text())
