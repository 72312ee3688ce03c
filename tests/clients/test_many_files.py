"""A stream of over four million files. `make archive` runs this file, which takes minutes."""

import os

from replicas import post
from test_destinations import await_archived, await_snapshots, rebuilt_value
from test_point_in_time import CONFIG, archive, local, write


def test_rebuild_of_the_newest_state_ignores_millions_of_older_files(single, tmp_path):
    place = local(tmp_path / "backups")
    archive(single, place, interval="1s", retain=99)
    await_snapshots(single, 2)
    post(single, CONFIG, continuous=True, interval="1h", retain=99, **place)
    write(single, "newest")
    await_archived(single)
    single.stop_all()
    (folder,) = tmp_path.glob("backups/*.changes")
    # Links need no inodes, and a file system limits how many one file has.
    for number in range(4_200_000):
        if number % 50_000 == 0:
            (target := tmp_path / f"empty{number}").touch()
        os.link(target, f"{folder}/{0:020}-{number:020}.batch")
    single.nodes[0].start().unseal(single.keys[:3])
    assert rebuilt_value(single, tmp_path, place) == "newest"
