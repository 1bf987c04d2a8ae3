"""Describes an archive by checksums, so that the node can take its unchanged pieces from the user's earlier archives."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from tarfile import BLOCKSIZE
from typing import IO
from zlib import adler32, crc32

from .v1 import inside_pb2

MAX_PIECES = 100_000
PIECE_BYTES = 32 << 10
SIZE_FIELD = slice(124, 135)


def describe(archive: IO[bytes]) -> inside_pb2.StorageWrite:
    """Reads the archive once, and returns the request to store it."""
    digest, blocks, checksums = hashlib.sha256(), [], []
    archive.seek(0)
    for piece in pieces(archive):
        digest.update(piece)
        blocks.append(len(piece) // BLOCKSIZE)
        checksums.append(crc32(piece) << 32 | adler32(piece))
    listed = inside_pb2.ArchivePieces(blocks=blocks[:MAX_PIECES], checksums=checksums[:MAX_PIECES])
    return inside_pb2.StorageWrite(size=archive.tell(), sha256=digest.digest(), context=True, pieces=listed)


def pieces(archive: IO[bytes]) -> Iterator[bytes]:
    """Cuts an archive of this package as `ArchivePieces` defines."""
    while header := archive.read(BLOCKSIZE):
        yield header
        size = int(header[SIZE_FIELD].strip(b"\0") or b"0", 8)
        padded = size + -size % BLOCKSIZE
        for done in range(0, padded, PIECE_BYTES):
            yield archive.read(min(PIECE_BYTES, padded - done))
