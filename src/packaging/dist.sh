#!/usr/bin/env bash
# Packages a binary as a tarball and a .deb. One for another architecture runs under qemu-user.
#
#   dist.sh BINARY OUTPUT_DIRECTORY
#
# DEB_MAINTAINER sets the package's Maintainer field, SOURCE_DATE_EPOCH the file times, and
# GZIP_LEVEL the compression level.
set -euo pipefail
umask 022

binary=$(realpath "${1:?usage: dist.sh BINARY OUTPUT_DIRECTORY}")
mkdir -p "${2:?usage: dist.sh BINARY OUTPUT_DIRECTORY}"
output=$(realpath "$2")
cd "$(dirname "$0")"
source ./architecture.sh

need dpkg-deb "install dpkg"
need readelf "install binutils"
case $(LC_ALL=C readelf --file-header "$binary") in
    *Machine:*X86-64*) architecture=x86_64 ;;
    *Machine:*AArch64*) architecture=aarch64 ;;
    *) architecture=$(uname -m) ;;
esac
use_architecture "$architecture"

holdfast() {
    "${emulator[@]}" "$binary" "$@"
}

version=$(holdfast version | sed -En 's/^Holdfast v([^ ]+).*/\1/p')
: "${version:?$binary did not print a Holdfast version}"
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(stat -c %Y "$binary")}
level=${GZIP_LEVEL:-9}
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT

# The tarball has the layout of /usr, so the .deb holds the same tree.
root=$stage/package
usr=$root/usr
doc=$usr/share/doc/holdfast
mkdir -p "$usr"/{bin,lib/systemd/system} "$doc" "$usr/share/holdfast" \
    "$usr"/share/{bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d}
"${tool_prefix}strip" -o "$usr/bin/holdfast" "$binary"
holdfast completions bash > "$usr/share/bash-completion/completions/holdfast"
holdfast completions zsh > "$usr/share/zsh/vendor-completions/_holdfast"
holdfast completions fish > "$usr/share/fish/vendor_completions.d/holdfast.fish"
cp holdfast.service "$usr/lib/systemd/system"
cp holdfast.hcl monitoring/{alerts.yml,dashboard.json} kubernetes/values.yaml "$usr/share/holdfast"
cp --parents cluster/*.{hcl,sh,yaml} "$usr/share/holdfast"
cp -r ../../{*.md,docs} "$doc"
cp ../../LICENSE "$doc/copyright"
./notices.sh "$triple" > "$doc/THIRD-PARTY-NOTICES"
chmod -R u=rwX,go=rX "$root"

tarball=holdfast-$version-linux-$architecture
tar --create --directory "$root" \
    --transform "s/^usr/$tarball/" --sort=name --owner=0 --group=0 --numeric-owner \
    --mtime="@$SOURCE_DATE_EPOCH" usr | gzip "-$level" > "$output/$tarball.tar.gz"

install -D -m 0644 holdfast.hcl "$root/etc/holdfast/holdfast.hcl"
install -D -t "$root/DEBIAN" debian/{postinst,prerm,postrm}
echo /etc/holdfast/holdfast.hcl > "$root/DEBIAN/conffiles"
(cd "$root" && find usr -type f | LC_ALL=C sort | xargs md5sum > DEBIAN/md5sums)
glibc=$(readelf --version-info "$binary" | grep -oP 'GLIBC_\K[0-9.]+' | sort -V | tail -n 1)
# In Debian versions, a tilde sorts a pre-release before its release.
deb_version=${version/-/\~}
cat > "$root/DEBIAN/control" << END
Package: holdfast
Version: $deb_version
Architecture: $debian
Maintainer: ${DEB_MAINTAINER:-Holdfast project}
Installed-Size: $(du -sk --apparent-size "$usr" | cut -f 1)
Depends: libc6 (>= $glibc), libgcc-s1, init-system-helpers, passwd
Section: admin
Priority: optional
Description: highly available secrets store
 Holdfast serves the HTTP API of Vault and OpenBao from a Raft cluster.
 One binary contains the server, the client and the storage tools.
END
deb=holdfast_${deb_version}_$debian.deb
dpkg-deb --build --root-owner-group -Zgzip "-z$level" "$root" "$output/$deb" > /dev/null

cd "$output"
sha256sum "holdfast-$version"-linux-*.tar.gz "holdfast_$deb_version"_*.deb | tee SHA256SUMS
