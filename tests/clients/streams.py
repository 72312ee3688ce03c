"""Reads event streams."""

import json
import time

from sessions import Session

SUBSCRIBE = "sys/events/subscribe/"


class Stream:
    """A subscription without an upgrade."""

    def __init__(self, session, types="*", **query):
        path = SUBSCRIBE + types
        self.response = session.node.request("GET", path, session.token, params=query, stream=True)
        assert self.response.status_code == 200, self.response.text
        self.start = self.response.headers["X-Holdfast-Cursor"]
        self.messages = map(json.loads, self.response.iter_lines(None))

    def next(self):
        """The next message other than progress."""
        deadline = time.monotonic() + 60
        while type_of(message := next(self.messages)) == "progress":
            assert time.monotonic() < deadline, "no event for a minute"
        return message

    def paths(self, count):
        return [summary(self.next())[1] for _ in range(count)]


def type_of(message):
    return message["data"]["event_type"]


def metadata(message):
    return message["data"].get("event", {}).get("metadata", {})


def summary(message):
    """The type and the path; a message without a path has its type twice."""
    return type_of(message), metadata(message).get("path", type_of(message))


def grant(path, types='["*"]', capabilities='"list", "subscribe"'):
    body = f"capabilities = [{capabilities}]\nsubscribe_event_types = {types}"
    return f'path "{path}" {{\n{body}\n}}\n'


def subscriber(root, name, rules, **token):
    """The session of a new token that may open streams, and has `rules` as the policy `name`."""
    root.put(f"sys/policies/acl/{name}", policy=rules)
    policies = [name, root.policy({SUBSCRIBE + "*": ["read"]})]
    created = root.put("auth/token/create", policies=policies, **token)
    return Session(root.node, created["client_token"])
