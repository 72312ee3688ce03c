"""nginx and HAProxy in front of a node, with nothing but the least configuration."""

import contextlib
import os
import shutil
import socket

from servers import REPOSITORY, free_port, start_process
from waiting import await_that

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


@contextlib.contextmanager
def proxy(name, node, folder):
    """Yields the proxy's address."""
    tools, port, config = REPOSITORY / "target" / "tools" / name, free_port(), folder / "proxy.conf"
    program = shutil.which(name, path=f"{tools}/usr/sbin:{os.environ['PATH']}:/usr/sbin")
    assert program, f"{name} is missing: `make tools` installs it"
    template, flags = {
        "nginx": (NGINX, ["-e", "stderr", "-p", folder, "-c", config]),
        "haproxy": (HAPROXY, ["-f", config]),
    }[name]
    config.write_text(template.format(port=port, behind=node.port))
    libraries = ":".join({str(it.parent) for it in tools.rglob("*.so*")})
    with (folder / "proxy.log").open("ab") as log:
        process = start_process([program, *flags], log, {"LD_LIBRARY_PATH": libraries})
    try:
        await_that(name, lambda: not socket.create_connection(("127.0.0.1", port)).close())
        yield f"http://127.0.0.1:{port}"
    finally:
        process.kill()
        process.wait()
        print((folder / "proxy.log").read_text())
