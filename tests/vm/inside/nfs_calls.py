"""Sends a share the calls that Linux's client would not. Arguments: the check and the address."""

import contextlib
import socket
import struct
import sys

NFS_PORT = 2049
LAST_FRAGMENT = 1 << 31
NULL, COMPOUND = 0, 1
PUTFH, REMOVE, SEQUENCE = 22, 28, 53
ACCEPTED = struct.pack(">3I", 1, 1, 0)
# The kernel's own client starts at port 665.
PORTS = iter(range(100, 665))


def words(*values: int) -> bytes:
    return struct.pack(f">{len(values)}I", *values)


def connect(port: int) -> socket.socket:
    stream = socket.socket()
    stream.settimeout(60)
    # A reset leaves the port free for the next check.
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("2i", 1, 0))
    stream.bind(("", port))
    stream.connect((sys.argv[2], NFS_PORT))
    return stream


def is_answered(stream: socket.socket, procedure: int = NULL, body: bytes = b"") -> bool:
    call = words(1, 0, 2, 100003, 4, procedure, 0, 0, 0, 0) + body
    with contextlib.suppress(ConnectionError):
        stream.sendall(words(LAST_FRAGMENT | len(call)) + call)
        return stream.recv(4096)[4:].startswith(ACCEPTED)
    return False


def long_removal() -> None:
    other = connect(next(PORTS))
    assert is_answered(other)
    body = words(0, 1, 3, SEQUENCE) + bytes(32) + words(PUTFH, 4, 0, REMOVE, 4) + b"name"
    assert not is_answered(connect(next(PORTS)), COMPOUND, body.ljust(300 << 10, b"\0"))
    assert is_answered(other)


def idle_connections() -> None:
    streams = []
    for _ in range(80):
        streams.append(connect(next(PORTS)))
        assert is_answered(streams[-1])
    assert all(is_answered(stream) for stream in streams)


def null_from_any_port() -> None:
    assert is_answered(connect(0))


globals()[sys.argv[1].replace("-", "_")]()
