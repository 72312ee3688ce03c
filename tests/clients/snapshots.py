"""Reads snapshot archives."""

import gzip
import hashlib
import io
import tarfile


def entries(archive):
    """The values in a snapshot, by path."""
    with tarfile.open(fileobj=io.BytesIO(gzip.decompress(archive))) as tar:
        state = io.BytesIO(tar.extractfile("state.bin").read())

    def field(stream):
        length = shift = 0
        while (byte := stream.read(1)) and byte[0] & 0x80:
            length, shift = length | (byte[0] & 0x7F) << shift, shift + 7
        return byte and stream.read(length | byte[0] << shift)

    found = {}
    while entry := field(state):
        entry = io.BytesIO(entry)
        key = entry.read(1) and field(entry)
        found[key.decode()] = entry.read(1) and field(entry)
    return found


def with_changed_value(archive, suffix):
    """The archive with valid checksums, and one bit flipped in the value whose key ends so."""
    with tarfile.open(fileobj=io.BytesIO(archive)) as file:
        members = {it.name: file.extractfile(it).read() for it in file}
    state = bytearray(members["state.bin"])
    state[state.index(suffix) + len(suffix) + 24] ^= 1
    old, new = (hashlib.sha256(it).hexdigest().encode() for it in (members["state.bin"], state))
    members |= {"state.bin": state, "SHA256SUMS": members["SHA256SUMS"].replace(old, new)}
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w:gz") as file:
        for name, content in members.items():
            about = tarfile.TarInfo(name)
            about.size = len(content)
            file.addfile(about, io.BytesIO(content))
    return output.getvalue()
