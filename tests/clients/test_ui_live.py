"""The web UI's secrets view follows the changes of other clients."""

import pytest
import test_ui_secrets
from test_ui import RAFT, call, token_with
from test_ui_secrets import api, field, holds, open_secret, press, put, stored

pytestmark = test_ui_secrets.pytestmark
page, cluster = test_ui_secrets.page, test_ui_secrets.cluster

READ = 'path "v1/*" { capabilities = ["read", "list"] }\n'
ROUTE = 'path "sys/events/subscribe/*" { capabilities = ["read"] }\n'
ONE = """path "v1/watched" {
  capabilities          = ["read", "list", "subscribe"]
  subscribe_event_types = ["kv*"]
}"""


@pytest.mark.parametrize("folder", ["v1/a #&/", "team/v2/a #&/"])
def test_changes_appear_and_spare_an_edit(page, browser, cluster, folder):
    path = folder + "db"
    put(cluster, path)
    open_secret(page, cluster, path)
    page.shows("#live", "Live")
    page.click("[aria-label='Show: password']")
    put(cluster, path, '{"password":"rotated","added":"unseen"}')
    put(cluster, folder + "sibling")
    page.shows("#secret-rows", "password rotated")
    page.shows("#folder-list", "db sibling")
    assert page.focus_is("[aria-label='Hide: password']") and not holds(page, "unseen")

    press(page, "#secret", "Edit")
    browser.fill(field("password"), "mi")
    call(cluster, "DELETE", api(path))
    page.shows("#editor-note", "Your edit is kept")
    put(cluster, path, '{"theirs":1}')
    page.shows("#secret-rows", "theirs")
    browser.press("ne")
    page.screenshot("live-edit")
    page.click("#editor .primary")
    page.shows("#editor .error", "Not saved: another client")
    assert stored(cluster, path) == {"theirs": 1}
    page.click("#editor .primary")
    page.click("#dialog-confirm")
    page.shows("#notice.good", "Saved")
    assert stored(cluster, path) == {"password": "mine", "added": "unseen"}


def test_token_that_may_not_subscribe_refreshes_by_hand(page, cluster):
    for policy, is_bare in [(READ + ONE, False), (READ + ROUTE, False), (READ, True)]:
        put(cluster, "v1/watched")
        token = token_with(cluster, policy, no_default_policy=is_bare)
        open_secret(page, cluster, "v1/watched", token)
        page.shows("#live", "Not live: the token may not subscribe")
        put(cluster, "v1/watched", '{"newer":1}')
        page.click("#live-refresh")
        page.shows("#secret-rows", "newer")
        assert page.text("#notice, .error") == ""
    page.screenshot("not-live")


def test_view_follows_a_restore_a_restart_and_a_revocation(page, cluster):
    (node,), token = cluster.nodes, token_with(cluster, READ + ROUTE + ONE)
    put(cluster, "v1/watched", '{"restored":1}')
    snapshot = call(cluster, "GET", RAFT + "snapshot").content
    open_secret(page, cluster, "v1/watched", token)
    page.shows("#live", "Live for this secret only")
    put(cluster, "v1/watched", '{"undone":1}')
    page.shows("#secret-rows", "undone")
    assert node.request("POST", RAFT + "snapshot", cluster.root_token, data=snapshot).ok
    page.shows("#secret-rows", "restored")

    node.kill()
    page.shows("#live", "Not live: reconnecting")
    node.start().unseal(cluster.keys)
    call(cluster, "PUT", "v1/watched", meanwhile=1)
    page.shows("#secret-rows", "meanwhile")
    page.shows("#live", "Live")
    call(cluster, "PUT", "auth/token/revoke", token=token)
    page.shows("#denied", "invalid or has expired")
