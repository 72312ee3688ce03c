"""The examples on the pages of the transit, PKI and database engines, as they are printed."""

import pytest
from runbooks import Runbook
from test_database_engine import postgres  # noqa: F401

pytestmark = pytest.mark.beyond_openbao("has another command")


@pytest.mark.parametrize(
    "page, title, expected",
    [
        ("transit", "Transit", "hello"),
        ("pki", "PKI", "PRIVATE KEY"),
        ("database", "Databases", "v-root-reader"),
    ],
)
def test_example_works(cluster, postgres, tmp_path, page, title, expected):  # noqa: F811
    server = {"BAO_ADDR": cluster.nodes[-1].address, "BAO_TOKEN": cluster.root_token}
    database = {"DB_HOST": f"127.0.0.1:{postgres.port}", "DB_PASSWORD": postgres.password}
    assert expected in Runbook(f"../secrets/{page}.md", tmp_path, **server, **database).run(
        f"# {title}"
    )
