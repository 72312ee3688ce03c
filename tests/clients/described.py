"""What the OpenAPI document says, beside what was answered: every answer that
any test sees must be described."""

import functools
import re

VERBS = {"LIST": "get", "PUT": "post"}

# (verb, path, status) of requests since the last comparison.
answers = set()
_document = None


def remember(method, path, headers, status):
    """One answer. Health says what it is asked to, and namespaces there are
    none; neither is the document's subject."""
    path, _, query = path.partition("?")
    if "code=" in query or "X-Vault-Namespace" in headers:
        return
    answers.add((VERBS.get(method, method.lower()), path.rstrip("/"), status))


def learn(node, token):
    """Fetches the document for all clusters."""
    global _document
    answer = node.request("GET", "sys/internal/specs/openapi", token)
    assert answer.status_code == 200, answer.text
    _document = answer.json()


def assert_described():
    """Fails for every answer that the document does not know of."""
    seen = set(answers)
    answers.clear()
    if _document is None:
        return
    unknown = [text for answer in sorted(seen) if (text := _complaint(*answer))]
    assert not unknown, "answers that their routes do not declare:\n" + "\n".join(unknown)


def _complaint(verb, path, status):
    if not re.match(r"(sys|auth/token)/[\w/.-]+$", path) or status in (307, 404, 405):
        # Engines and logins have documents of their own mounts; these three say that
        # there is nothing to describe.
        return None
    item = _item(path)
    if item is None:
        refused = status in (400, 403, 500, 503)
        return None if refused else f"{verb} {path} answered {status}: add the path"
    operation = item.get(verb)
    if operation is None:
        return None if status >= 400 else f"{verb} {path} answered {status}: add the operation"
    if str(status) in operation["responses"]:
        return None
    return f"{verb} {path} answered {status}: add the status"


def _item(path):
    """What is said of a path: the template with the fewest parameters."""
    fitting = [(text.count("{"), -len(text), text) for text in _document["paths"] if _fits(text, path)]
    return _document["paths"][min(fitting)[2]] if fitting else None


@functools.cache
def _pattern(template):
    return re.compile("/" + re.sub(r"\\{\w+\\}", ".+", re.escape(template.lstrip("/"))))


def _fits(template, path):
    return _pattern(template).fullmatch("/" + path) is not None
