"""Holds the fields that Holdfast declares against OpenBao's, for every route that both have."""

import re

import pytest
from conftest import running
from replicas import post
from servers import Cluster

pytestmark = pytest.mark.beyond_openbao("it is the other side of the comparison")

ENGINES = {"transit": {}, "pki": {}, "ssh": {}, "database": {}, "kv": {}, "kv2": {"version": "2"}}
LOGINS = ("userpass", "approle", "jwt", "kubernetes", "cert")
AREAS = ("sys", "identity", "cubbyhole", *ENGINES, "auth/token", *(f"auth/{it}" for it in LOGINS))
UNITS = {"s": 1, "m": 60, "h": 3600}

# By area: a pattern for "VERB /path field", and why the declarations may differ there.
EXCEPTIONS = {
    "": {
        r"(post|patch) .* (after|limit)": "OpenBao lists the parameters of LIST under every verb",
        r"post /auth/(?!token).* token_type": "OpenBao shows what its default means",
    },
    "auth/jwt": {
        r"post /auth/jwt/role/{} .*": "OpenBao's document has the fields of a CEL role there",
    },
    "auth/token": {
        r".*/lookup-self token": "OpenBao does not use it, and the warning says so",
    },
    "kv": {r"get .* scan": "the server reads it for every route"},
    "kv2": {r"get .* scan": "the server reads it for every route"},
    "pki": {
        r".*/config/acme eab_policy": "OpenBao documents always-required, and uses not-required",
        r".*/config/crl ocsp_expiry": "OpenBao documents 1h, and uses 12h",
        r".*/(root/.*|sign-intermediate) key_usage": "OpenBao does not apply the default to a CA",
    },
}


def operations(document):
    """The request fields by verb and path, in which the parameters have no names."""
    found = {}
    for path, item in document["paths"].items():
        for verb in item.keys() & {"get", "post", "patch", "delete"}:
            fields = {
                it["name"]: {"description": it.get("description"), **it["schema"]}
                for it in item[verb].get("parameters", [])
                if it["name"] != "list"
            }
            for content in item[verb].get("requestBody", {}).get("content", {}).values():
                name = content["schema"].get("$ref", "").rpartition("/")[2]
                fields |= document["components"]["schemas"].get(name, {}).get("properties", {})
            found[f"{verb} {re.sub(r'{[a-z_]+}', '{}', path).rstrip('/')}"] = fields
    return found


@pytest.fixture(scope="module")
def documents(tmp_path_factory):
    def document(kind):
        with running(Cluster(tmp_path_factory.mktemp(kind), size=1, kind=kind)) as cluster:
            cluster.form(1, 1)
            for path, options in ENGINES.items():
                post(cluster, f"sys/mounts/{path}", type=path.rstrip("2"), options=options)
            for path in LOGINS:
                post(cluster, f"sys/auth/{path}", type=path)
            path = "sys/internal/specs/openapi"
            return operations(cluster.nodes[0].request("GET", path, cluster.root_token).json())

    return document("holdfast"), document("openbao")


def kinds(field):
    if field.get("format") == "seconds" or "anyOf" in field:
        return {"integer", "string"}
    return {"object" if "$ref" in field else field.get("type")}


def default(field):
    """In one form: a duration in seconds, a list as text, and None for what is empty."""
    value = field.get("default") or None
    if isinstance(value, list):
        return ",".join(value)
    if span := re.fullmatch(r"(\d+)([smh])", str(value)):
        return int(span[1]) * UNITS[span[2]] or None
    return value


def differences(ours, theirs):
    """Yields the name of each field that is declared badly, and the flaw."""
    for name, field in ours.items():
        if not field.get("description") and "$ref" not in field:
            yield name, "has no meaning"
    for name, field in theirs.items():
        if name not in ours:
            yield name, "is missing"
        elif not kinds(field) & kinds(ours[name]):
            yield name, f"is {kinds(ours[name])}, not {kinds(field)}"
        elif "default" in field and default(field) != default(ours[name]):
            yield name, f"defaults to {default(ours[name])!r}, not {default(field)!r}"


@pytest.mark.parametrize("area", AREAS)
def test_routes_declare_openbaos_fields(documents, area):
    ours, theirs = documents
    routes = [it for it in ours if it.split()[1].startswith(f"/{area}/")]
    assert set(routes) & theirs.keys()
    flaws = {
        f"{route} {name}": flaw
        for route in routes
        for name, flaw in differences(ours[route], theirs.get(route, {}))
    }
    own = EXCEPTIONS.get(area, {})
    assert not [it for it in own if not any(re.fullmatch(it, field) for field in flaws)]
    patterns = [*EXCEPTIONS[""], *own]
    left = [
        f"{field} {flaw}"
        for field, flaw in sorted(flaws.items())
        if not any(re.fullmatch(it, field) for it in patterns)
    ]
    assert not left, "\n".join(left)


def test_unknown_field_gets_openbaos_warning(fresh_cluster):
    def warnings(cluster, path, **body):
        return (post(cluster, path, **body) or {}).get("warnings") or []

    ours, theirs = (fresh_cluster(1, kind=it) for it in ("holdfast", "openbao"))
    for cluster in (ours, theirs):
        post(cluster, "sys/mounts/pki", type="pki")
    (warning,) = [it for it in warnings(theirs, "pki/roles/a", max_tll="1h") if "max_tll" in it]
    assert warning in warnings(ours, "pki/roles/a", max_tll="1h")
    assert warnings(ours, "auth/token/roles/a", max_tll="1h") == [warning]
    assert not warnings(ours, "auth/token/roles/a", role_name="a", newer_field="")
    read = ours.nodes[0].request("GET", "pki/roles/a?max_tll=1h", ours.root_token)
    assert read.json()["warnings"] == [warning]
