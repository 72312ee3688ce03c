"""Answers of two servers, or of one at two times, beside each other: what
differs between any two runs is masked by name, its type is still compared."""

import re

# Values that differ between two runs.
VOLATILE = {
    "request_id",
    "nonce",
    "version",
    "upgrade_version",
    "build_date",
    "commit_date",
    "cluster_id",
    "cluster_name",
    "server_time_utc",
    "stable_since",
    "last_contact",
    "last_term",
    "last_index",
    "index",
    "active_time",
    "raft_committed_index",
    "raft_applied_index",
    "challenge",
    "hostname",
    "last_echo",
    "install_time",
    "encryptions",
    "term",
    "accessor",
    "uuid",
    "running_plugin_version",
    "keys",
    "keys_base64",
    "root_token",
    "client_token",
    "token",
    "creation_time",
    "wrapped_accessor",
}

# Fields that Vault has, or Holdfast alone: clients ignore what they do not
# know, and some insist on what Vault has.
ADDED = {
    "sys/health": {
        "performance_standby",
        "enterprise",
        "echo_duration_ms",
        "clock_skew_ms",
        "replication_primary_canary_age_ms",
        "ha_connection_healthy",
        "removed_from_cluster",
        "standby_lag_entries",
        "standby_lag_ms",
    },
    "sys/seal-status": {"build_date", "removed_from_cluster", "holdfast_version"},
    "sys/unseal": {"build_date", "removed_from_cluster", "holdfast_version"},
    "sys/leader": {
        "performance_standby",
        "performance_standby_last_remote_wal",
    },
}


def names_of(nodes):
    """What stands for the addresses of nodes."""
    names = {}
    for node in nodes:
        names[node.address] = f"<api of {node.name}>"
        names[node.cluster_address] = f"<cluster address of {node.name}>"
    return names


def masked(value, key, names):
    if key in VOLATILE and value is not None:
        return f"<{type(value).__name__}>"
    if isinstance(value, dict):
        return {name: masked(inner, name, names) for name, inner in value.items()}
    if isinstance(value, list):
        return [masked(inner, None, names) for inner in value]
    if isinstance(value, str):
        return renamed(value, names)
    return value


def renamed(text, names):
    for address, name in names.items():
        text = text.replace(address, name)
    return re.sub(r"request_id=\S+", "request_id=", text)


def without_added(path, body):
    """A body without what OpenBao does not have."""
    added = ADDED.get(path.split("?")[0], ())
    if not isinstance(body, dict):
        return body
    return without_versions({name: inner for name, inner in body.items() if name not in added})


def without_versions(value):
    """Drops the two fields that Holdfast adds to the description of a member."""
    if isinstance(value, list):
        return [without_versions(inner) for inner in value]
    if not isinstance(value, dict):
        return value
    added = ("holdfast_version", "feature_level")
    return {name: without_versions(inner) for name, inner in value.items() if name not in added}


def names_in(value):
    """What is left of a body without its values: the names of its fields. Of a
    list, each kind of item once."""
    if isinstance(value, dict):
        return {name: names_in(inner) for name, inner in value.items()}
    if isinstance(value, list):
        items = [names_in(inner) for inner in value]
        return [item for index, item in enumerate(items) if item not in items[:index]]
    return None
