#!/bin/sh
# Generates a new cluster's seal key, TLS certificate and first credentials.
#
#   make-secrets.sh DIRECTORY [DNS_NAME...]
#
# The certificate is valid for a year, for holdfast, localhost, 127.0.0.1 and the given names.
set -eu

directory=${1:?usage: make-secrets.sh DIRECTORY [DNS_NAME...]}
shift
if [ -e "$directory" ]; then
    echo "make-secrets.sh: $directory exists, and replacing a seal key loses the data" >&2
    exit 1
fi
names=$(printf 'DNS:%s,' holdfast localhost "$@")IP:127.0.0.1
stage=$(mktemp -d "$directory.XXXXXX")
trap 'rm -rf "$stage"' EXIT

certificate() { # name option...
    name=$1
    shift
    openssl ecparam -genkey -noout -name prime256v1 -out "$stage/$name.key"
    openssl req -x509 -new -days 365 -key "$stage/$name.key" -out "$stage/$name.crt" "$@"
}

for name in seal-key admin-password role-id secret-id; do
    value=$(openssl rand -hex 32)
    # A newline would become part of the credential.
    printf %s "$value" > "$stage/$name"
done
certificate ca -subj '/CN=Holdfast CA' -addext keyUsage=critical,keyCertSign
certificate tls -subj /CN=holdfast -CA "$stage/ca.crt" -CAkey "$stage/ca.key" \
    -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth \
    -addext "subjectAltName=$names"
rm "$stage/ca.key"

# Compose mounts each file with its owner and mode, and the server is another user.
# The directory's mode, 0700, protects them on the host.
chmod 0644 "$stage"/*
mv "$stage" "$directory"
