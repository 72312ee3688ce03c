#!/usr/bin/env bash
# An operator's session against one new node. $CLI is `holdfast` or `bao`.
# test_cli_parity.py compares the transcripts of the two.
set -u

# Records the exit code and standard output. The first argument says how to compare the output.
record() {
    "$CLI" "${@:2}" > out 2> err
    [ "$1" != error ] || sed 's/^/stderr: /' err >> out
    printf '\036%s\037%s\037%s\037%s' "$1" "${BASH_LINENO[1]}" $? "$(cat out)"
    cat err >&2
}
json() { BAO_FORMAT=json record json "$@"; }
text() { record text "$@"; }
code() { record code "$@"; }
# Also compares standard error.
error() { record error "$@"; }

# A string in the last JSON output: that of key $1, or item $2 of its list.
value() { grep -m1 -A "${2:-0}" "\"$1\":" out | tail -n1 | sed -E 's/.*"([^"]*)",?$/\1/'; }

json status
json operator init -status
json operator init -key-shares=3 -key-threshold=2
key1=$(value unseal_keys_b64 1) key2=$(value unseal_keys_b64 2) root=$(value root_token)
text operator unseal "$key1"
code operator unseal < /dev/null
error read secret/sealed
code operator unseal "$key2"
json login "$root"
json status
text status
code login wrong
code status -address="$CLOSED"
code read -address="$CLOSED" secret/x
error read -no-such-flag secret/x
error read
error list a b
error token lookup a b
error operator init
error unwrap wrong
error write absent/a b=c
error kv get absent/a

text secrets enable -path=v1 kv
text secrets enable -path=v2 -version=2 -description=two -max-lease-ttl=1h kv
text secrets tune -default-lease-ttl=30m -audit-non-hmac-request-keys=a v1
json secrets list
printf 'from a file\n' > file
printf 'piped' | text write 'v1/a b' file=@file stdin=- list=1 list=2 at='\@x' empty=
json read 'v1/a b'
echo '{"map": {"b": [1, true, "<x>"]}, "null": null, "some_ttl": 90}' | json write v1/j -
text read v1/j
record yaml read -format=yaml v1/j
text read -field=map v1/j
json read -field=map v1/j
error read -field=absent v1/j
error read v1/absent
json read sys/leader
error write v1/a
code write v1/a no-equals-sign
text list v1
json list v1/absent
error list v1/absent
error secrets enable -path=v1 kv
json read -wrap-ttl=1m v1/j
json unwrap "$(value token)"
text delete v1/j

text kv put v1/k a=1
text kv get v1/k
error kv patch v1/k a=2
error kv undelete -versions=1 v1/k
text kv put v2/k a=1 b=2
error kv put -cas=0 v2/k a=2
json kv patch -mount=v2 -remove-data=b k c=3
json kv patch -method=rw v2/k d=4
text kv get v2/k
error kv get v2/absent
error kv list v2/absent
error kv get -field=absent v2/k
error kv metadata get v2/absent
error kv metadata get v1/k
error kv put v2/k
error kv destroy v2/k
error kv rollback v2/k
text kv get -version=1 -field=b v2/k
json kv rollback -version=1 v2/k
text kv delete v2/k
json kv get v2/k
error kv get -field=a v2/k
text kv undelete -versions=4 v2/k
text kv destroy -versions=1,2 v2/k
code kv rollback -version=1 v2/k
text kv metadata put -max-versions=5 -custom-metadata=a=b -delete-version-after=1h v2/k
text kv metadata patch -cas-required -remove-custom-metadata=a -custom-metadata=c=d v2/k
text kv metadata get v2/k
json kv list -mount=v2
text kv metadata delete v2/k
text kv enable-versioning v1
json kv get v1/k
text secrets disable v1

echo 'path "v2/*" { capabilities = ["read", "create", "update"] }' | text policy write App -
json policy read app
text policy list
error policy read absent
text auth enable -token-type=service userpass
text auth tune -description=people -user-lockout-threshold=7 userpass
json auth list
text write auth/userpass/users/ada password=secret token_policies=app
json login -no-store -method=userpass username=ada password=secret
text token create -policy=app -ttl=1h -metadata=a=b
json token create -policy=app -orphan -period=1h
token=$(value client_token) accessor=$(value accessor)
json token lookup -accessor "$accessor"
json token renew -increment=1h "$token"
text token capabilities "$token" v2/data/k
BAO_TOKEN=$token json kv put v2/k a=1
BAO_TOKEN=$token json kv patch v2/k b=2
BAO_TOKEN=$token error policy list
BAO_TOKEN=$token error read sys/mounts
BAO_TOKEN=$token error kv list v2/k
BAO_TOKEN=$token error kv delete v2/k
BAO_TOKEN=$token error token create
BAO_TOKEN=$token error auth enable approle
BAO_TOKEN=$token error secrets disable v2
text token revoke "$token"
BAO_TOKEN=$token error token lookup
text lease revoke absent/a
text lease revoke -sync -prefix auth/userpass/login
text auth disable userpass
text policy delete app

json audit list
text audit enable file file_path=discard
json audit list
text audit disable file
error audit list

json operator rotate
json operator members
json operator raft list-peers
text operator raft list-peers
text operator raft autopilot set-config -cleanup-dead-servers -min-quorum=3 -last-contact-threshold=20s
json operator raft autopilot get-config
json operator raft autopilot state
text operator raft remove-peer absent
code operator raft demote absent

json operator generate-root -init
nonce=$(value nonce) otp=$(value otp)
code operator generate-root "$key1"
text operator generate-root -nonce="$nonce" "$key1"
echo "$key2" | json operator generate-root -nonce="$nonce" -
json operator generate-root -decode="$(value encoded_token)" -otp="$otp"
export BAO_TOKEN=$(value token)
json operator rotate-keys -init -verify -key-shares=1 -key-threshold=1
nonce=$(value nonce)
json operator rotate-keys -nonce="$nonce" "$key1"
json operator rotate-keys -nonce="$nonce" "$key2"
code operator rotate-keys -verify -nonce="$(value verification_nonce)" "$(value keys_base64 1)"
text operator seal
json status
