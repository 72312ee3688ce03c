#!/usr/bin/env bash
# Checks for the programs that the tests need; with --basic, only for those of `make test`.
# Root on Debian gets the missing packages installed; other users get their names.
set -euo pipefail

programs=(cc:gcc git:git) toolchain=(cargo) scope=${1:-}
if [[ $scope != --basic ]]; then
    programs+=(openssl:openssl pgbouncer:pgbouncer xz:xz-utils
        mariadbd:mariadb-server-core mariadb:mariadb-client-core
        ssh:openssh-client ssh-keygen:openssh-client curl:curl
        chromium:chromium chromedriver:chromium-driver dpkg-deb:dpkg strip:binutils)
    toolchain+=(cargo-clippy rustfmt)
fi

has() {
    PATH=$PATH:/usr/sbin command -v "$1" > /dev/null
}

need() { # description debian-package
    missing+=("$1 (Debian package: $2)")
    packages+=("$2")
}

survey() {
    missing=() packages=()
    for pair in "${programs[@]}"; do
        has "${pair%:*}" || need "${pair%:*}" "${pair#*:}"
    done
    [[ $scope == --basic ]] || has initdb || compgen -G '/usr/lib/postgresql/*/bin/initdb' > /dev/null ||
        need "PostgreSQL's initdb" postgresql
    "${PYTHON:-python3}" -c 'import ensurepip, venv' 2> /dev/null ||
        need "Python 3 with venv" python3-venv
}

survey
if ((${#missing[@]} && EUID == 0)) && has apt-get; then
    apt-get update
    DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "${packages[@]}"
    survey
fi
for program in "${toolchain[@]}"; do
    has $program || missing+=("$program (part of the Rust toolchain)")
done
# Debian's Node.js is too old.
[[ $scope == --basic ]] ||
    { has npm && node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)'; } ||
    missing+=("Node.js 26 or later, with npm (https://nodejs.org)")
if ((${#missing[@]})); then
    echo "The tests need these programs. Install them or add them to PATH:" >&2
    printf '  %s\n' "${missing[@]}" >&2
    exit 1
fi
