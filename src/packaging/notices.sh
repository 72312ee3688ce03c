#!/usr/bin/env bash
# Prints the licences of the crates that are linked into the server. Each text appears once.
#
#   notices.sh [TARGET_TRIPLE]
set -euo pipefail
cd "$(dirname "$0")/../.."

triple=${1:-$(rustc --print host-tuple)}
cargo fetch --quiet --locked --target "$triple"
sources=("${CARGO_HOME:-$HOME/.cargo}"/registry/src/*)
crates=$(cargo tree --offline --locked --package holdfast --edges normal,no-proc-macro \
    --target "$triple" --prefix none --no-dedupe --format '{p} {l}' |
    grep -v '^holdfast' | LC_ALL=C sort -u)
declare -A printed

echo "Holdfast contains the following third-party software."
while read -r name version licence; do
    printf '\n==== %s %s (%s)\n' "$name" "$version" "$licence"
    folder=
    for source in "${sources[@]}"; do
        [[ ! -d $source/$name-${version#v} ]] || folder=$source/$name-${version#v}
    done
    : "${folder:?the source of $name $version is missing}"
    while read -r sum file; do
        if [[ -v printed[$sum] ]]; then
            echo "${file#"$folder"/}: the same text as ${printed[$sum]}"
        else
            printed[$sum]="${file#"$folder"/} of $name"
            printf '\n---- %s\n' "${file#"$folder"/}"
            cat "$file"
        fi
    done < <(find "$folder" -maxdepth 5 -type f -not -name '*.rs' \
        \( -iname 'licen[cs]e*' -o -iname 'copying*' -o -iname 'notice*' \) -print0 |
        LC_ALL=C sort -z | xargs -0r sha256sum)
done <<< "$crates"
