# The names and tools of the architectures that Holdfast has packages for.
# shellcheck shell=bash disable=SC2034

need() { # program advice
    command -v "$1" > /dev/null || { echo "${0##*/}: $1 is missing: $2" >&2; exit 1; }
}

# Sets `debian` and `triple` to the other names of an architecture that `uname -m` prints.
# `tool_prefix` and `emulator` are empty if it is this machine's.
use_architecture() {
    if [[ $1 == "$(uname -m)" ]]; then
        need dpkg "install dpkg"
        debian=$(dpkg --print-architecture) triple=$(rustc --print host-tuple)
        tool_prefix='' emulator=()
        return
    fi
    case $1 in
        x86_64) debian=amd64 ;;
        aarch64) debian=arm64 ;;
        *)
            echo "${0##*/}: cannot cross-build for '$1': expected x86_64 or aarch64" >&2
            exit 1
            ;;
    esac
    triple=$1-unknown-linux-gnu tool_prefix=$1-linux-gnu-
    emulator=("qemu-$1" -L "/usr/$1-linux-gnu")
    local or="or run 'make dist ARCHITECTURES=$(uname -m)'"
    need "qemu-$1" "install qemu-user, $or"
    need "${tool_prefix}gcc" "install gcc-${1/_/-}-linux-gnu and libc6-dev-$debian-cross, $or"
}
