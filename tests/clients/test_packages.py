"""The contents of the tarball and the .deb. `make dist-test` installs the latter."""

import re

import packages
import pytest
from packages import run

pytestmark = pytest.mark.beyond_openbao("the packages are Holdfast's")


def test_deb_and_tarball_hold_a_stripped_binary_and_its_files(tmp_path):
    tarball, deb = packages.build(tmp_path)
    run("sha256sum", "--check", "SHA256SUMS", cwd=tmp_path)
    root = tmp_path / "root"
    run("dpkg-deb", "--raw-extract", deb, root)
    run("md5sum", "--check", "DEBIAN/md5sums", cwd=root)

    binary = root / "usr/bin/holdfast"
    assert ".symtab" not in run("readelf", "--sections", binary)
    assert f"v{run('dpkg-deb', '--field', deb, 'Version').strip()} " in run(binary, "version")
    assert re.match(r"libc6 \(>= 2\.\d+", run("dpkg-deb", "--field", deb, "Depends"))
    for name in (
        "lib/systemd/system/holdfast.service",
        "share/bash-completion/completions/holdfast",
        "share/zsh/vendor-completions/_holdfast",
        "share/fish/vendor_completions.d/holdfast.fish",
        "share/holdfast/alerts.yml",
        "share/holdfast/dashboard.json",
        "share/holdfast/cluster/compose.yaml",
        "share/holdfast/cluster/make-secrets.sh",
    ):
        assert "holdfast" in (root / "usr" / name).read_text()
    assert "Apache License" in (root / "usr/share/doc/holdfast/copyright").read_text()
    notices = (root / "usr/share/doc/holdfast/THIRD-PARTY-NOTICES").read_text()
    for text in ("==== tokio v", "==== aws-lc-sys v", "Permission is hereby granted"):
        assert text in notices
    assert "deb-systemd-invoke stop" in (root / "DEBIAN/prerm").read_text()

    unit = (root / "usr/lib/systemd/system/holdfast.service").read_text()
    program, config = re.search(r"ExecStart=/(\S+) server -config=/(\S+)", unit).groups()
    assert root / program == binary and (root / config).is_file()
    assert (root / "DEBIAN/conffiles").read_text() == f"/{config}\n"
    # dpkg would try to remove a data directory that the package owned.
    assert not (root / "var").exists()

    archived = {line.partition("/")[2] for line in run("tar", "-tf", tarball).splitlines()}
    files = [path for path in (root / "usr").rglob("*") if path.is_file()]
    assert {str(path.relative_to(root / "usr")) for path in files} <= archived
