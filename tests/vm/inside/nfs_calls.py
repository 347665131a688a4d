"""Sends a share the calls that Linux's client would not. Arguments: the check and the address."""

import contextlib
import socket
import struct
import sys

NFS_PORT = 2049
LAST_FRAGMENT = 1 << 31
NULL, COMPOUND = 0, 1
LOOKUP, PUTFH, PUTROOTFH, REMOVE, SAVEFH = 15, 22, 24, 28, 32
EXCHANGE_ID, CREATE_SESSION, SEQUENCE, COPY = 42, 43, 53, 60
NFS4ERR_IO, NFS4ERR_INVAL = 5, 22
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


def ask(stream: socket.socket, procedure: int, body: bytes) -> bytes:
    """Calls as root, with AUTH_SYS. The reply is empty if the connection has closed."""
    call = words(1, 0, 2, 100003, 4, procedure, 1, 20) + bytes(28) + body
    with contextlib.suppress(ConnectionError):
        stream.sendall(words(LAST_FRAGMENT | len(call)) + call)
        return stream.recv(4096)[4:]
    return b""


def is_answered(stream: socket.socket, procedure: int = NULL, body: bytes = b"") -> bool:
    return ask(stream, procedure, body).startswith(ACCEPTED)


def compound(stream: socket.socket, *operations: bytes) -> bytes:
    """Calls with NFS 4.2. Returns what follows the status of the first operation."""
    reply = ask(stream, COMPOUND, words(0, 2, len(operations)) + b"".join(operations))
    assert reply[40:44] == words(0), reply
    return reply[44:]


def open_session(stream: socket.socket) -> bytes:
    client = compound(stream, words(EXCHANGE_ID, 0, 0, 4) + b"test" + words(0, 0, 0))[:12]
    channel = words(0, 8192, 8192, 1024, 8, 1, 0)
    create = words(CREATE_SESSION) + client + words(0) + 2 * channel + words(0, 1, 0)
    return compound(stream, create)[:16]


def overflowing_copy() -> None:
    stream = connect(next(PORTS))
    sequence = words(SEQUENCE) + open_session(stream) + words(1, 0, 0, 0)
    file = [words(PUTROOTFH), words(LOOKUP, 4) + b"file"]
    copy = words(COPY) + bytes(32) + struct.pack(">3Q", 2**64 - 1, 0, 8) + words(1, 1, 0)
    results = compound(stream, sequence, *file, words(SAVEFH), copy)
    assert results.endswith((words(COPY, NFS4ERR_IO), words(COPY, NFS4ERR_INVAL))), results
    print("The copy has failed with the status", results[-1])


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
