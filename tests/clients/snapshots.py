"""Reads snapshot archives."""

import gzip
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
