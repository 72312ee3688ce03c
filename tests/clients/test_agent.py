"""`bao agent` logs in with AppRole and keeps a KV version 2 template current."""

from servers import BAO, start_process
from sessions import Session
from waiting import await_that

CONFIG = """
vault { address = "ADDRESS" }
auto_auth {
  method "approle" {
    config = { role_id_file_path = "DIR/role", secret_id_file_path = "DIR/secret" }
  }
}
template_config { static_secret_render_interval = "1s" }
template {
  contents    = "{{ with secret `apps/db` }}{{ .Data.data.password }}{{ end }}"
  destination = "DIR/rendered"
}
"""


def test_agent_renders_across_a_leader_kill(fresh_cluster, tmp_path):
    cluster = fresh_cluster()
    root = Session(cluster.standbys()[0], cluster.root_token)
    root.mount_versioned("apps")
    root.put("apps/data/db", data={"password": "one"})
    root.put("sys/auth/approle", type="approle")
    role, policy = "auth/approle/role/app", root.policy({"apps/data/db": ["read"]})
    # The agent cannot log in twice, so its token has to survive the failover.
    root.put(role, token_policies=[policy], token_ttl="1h", secret_id_num_uses=1)
    (tmp_path / "role").write_text(root.get(f"{role}/role-id")["role_id"])
    (tmp_path / "secret").write_text(root.put(f"{role}/secret-id")["secret_id"])
    config, rendered, log = (tmp_path / name for name in ("agent.hcl", "rendered", "agent.log"))
    config.write_text(CONFIG.replace("ADDRESS", root.node.address).replace("DIR", str(tmp_path)))
    with log.open("wb") as output:
        environment = {"BAO_ADDR": root.node.address, "HOME": str(tmp_path)}
        agent = start_process([BAO, "agent", f"-config={config}"], output, environment)
    try:
        await_that("the first version", lambda: rendered.read_text() == "one")
        await_that("a renewal", lambda: "renewed auth token" in log.read_text())
        cluster.await_active().kill()
        await_that("a write", lambda: root.put("apps/data/db", data={"password": "two"}))
        await_that("the second version", lambda: rendered.read_text() == "two")
    finally:
        agent.kill()
        agent.wait()
        print(log.read_text())
