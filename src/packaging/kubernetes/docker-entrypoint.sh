#!/bin/sh
# Runs a holdfast subcommand or another program, with the conventions of the Vault and
# OpenBao images. See docs/operating/containers.md.
# shellcheck shell=dash
set -e
ulimit -c 0

local_config=${HOLDFAST_LOCAL_CONFIG:-$BAO_LOCAL_CONFIG}
local_file=/openbao/config/local.json
if [ -z "$local_config" ]; then
    local_config=$VAULT_LOCAL_CONFIG
    local_file=${local_config:+/vault/config/local.json}
fi
if [ -n "$local_config" ]; then
    write_local() (umask 077 && printf '%s\n' "$local_config" > "$local_file")
    # /dev/shm stays writable in a read-only container.
    write_local 2> /dev/null || { local_file=$(mktemp -p /dev/shm) && write_local; }
fi

directory=/vault/config
for file in /openbao/config/*.hcl /openbao/config/*.json; do
    if [ -f "$file" ] && [ "$file" != "$local_file" ]; then
        directory=/openbao/config
    fi
done

# A development server must be asked for, or a forgotten volume would silently start one.
if [ $# = 0 ]; then
    if [ $directory = /openbao/config ] || [ ! -r /openbao/config ]; then
        set -- server -config=/openbao/config
    elif [ -n "$HOLDFAST_DEV_ROOT_TOKEN_ID$BAO_DEV_ROOT_TOKEN_ID$VAULT_DEV_ROOT_TOKEN_ID" ]; then
        set -- server -dev
    else
        set -- server
    fi
fi

# Subcommands come first, because `login` and `read` are also programs.
case $1 in
    bao | holdfast | vault | */bin/bao | */bin/holdfast | */bin/vault) ;;
    */*) exec "$@" ;;
    *)
        if command -v -- "$1" > /dev/null && ! holdfast help "$1" > /dev/null 2>&1; then
            exec "$@"
        fi
        set -- holdfast "$@"
        ;;
esac
[ "$2" = server ] || exec "$@"

# The server must not read the local file twice, because listeners accumulate.
note_config() {
    has_config=yes
    if [ "$1" -ef "$local_file" ] || [ "$1/local.json" -ef "$local_file" ]; then
        local_file=
    fi
}

has_config='' is_dev='' previous=''
for argument; do
    case $previous in -config | --config) note_config "$argument" ;; esac
    case $argument in
        -config=* | --config=*) note_config "${argument#*=}" ;;
        -dev | --dev | -dev=true | --dev=true | -dev-kv-v? | --dev-kv-v? | -dev-tls | --dev-tls) is_dev=yes ;;
    esac
    previous=$argument
done

if [ -z "$is_dev$has_config" ]; then
    path=${HOLDFAST_CONFIG_PATH:-${BAO_CONFIG_PATH:-${VAULT_CONFIG_PATH:-$directory}}}
    # A volume on /vault can hide the default directory.
    if [ -e "$path" ] || [ "$path" != $directory ]; then
        set -- "$@" "-config=$path"
        note_config "$path"
    fi
fi
[ -z "$local_file" ] || set -- "$@" "-config=$local_file"

# This succeeds only if the container has CAP_IPC_LOCK. glibc removes some variables when a
# program gains a capability, so env restores those that the server uses.
with_ipc_lock='/usr/local/libexec/setpriv --inh-caps=+ipc_lock --ambient-caps=+ipc_lock'
if $with_ipc_lock true 2> /dev/null; then
    exec $with_ipc_lock env ${TMPDIR:+"TMPDIR=$TMPDIR"} ${RES_OPTIONS:+"RES_OPTIONS=$RES_OPTIONS"} \
        ${LOCALDOMAIN:+"LOCALDOMAIN=$LOCALDOMAIN"} "$@"
fi
exec "$@"
