"""The workers of tests/vm/shares. Each argument starts one.

They append their faults and pauses to the file `events`.
"""

import fcntl
import os
import socket
import sqlite3
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

HOST = socket.gethostname()
OWN = f"/mnt/{HOST}"


def log(*words):
    with open("events", "a") as events:
        print(*words, file=events)


def create(path, flags=0):
    return os.open(path, os.O_RDWR | os.O_CREAT | flags)


class Holder:
    def __init__(self):
        self.file = create("/mnt/lock", os.O_DIRECT)
        fcntl.lockf(self.file, fcntl.LOCK_EX)

    def step(self):
        # Linux returns EIO once the lock is lost.
        os.pwrite(self.file, b"held", 0)


class Rival:
    def __init__(self):
        self.file = create("/mnt/lock")

    def step(self):
        try:
            fcntl.lockf(self.file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return
        log("FAULT stolen lock")


class Renamer:
    """Each change needs the one before it, so it finds one that was undone."""

    def __init__(self):
        self.count = 0
        os.close(create(f"{OWN}/0"))

    def step(self):
        os.rename(f"{OWN}/{self.count}", f"{OWN}/{self.count + 1}")
        self.count += 1
        os.mkdir(f"{OWN}/directory")
        os.link(f"{OWN}/{self.count}", f"{OWN}/directory/link")
        os.unlink(f"{OWN}/directory/link")
        os.rmdir(f"{OWN}/directory")


class Writer:
    def __init__(self):
        self.file = create(f"{OWN}/data")
        self.direct = create(f"{OWN}/data", os.O_DIRECT)
        self.data = bytearray()

    def step(self):
        block = os.urandom(4096)
        os.pwrite(self.file, block, len(self.data))
        os.fsync(self.file)
        self.data += block

    def verify(self):
        if os.pread(self.direct, len(self.data), 0) != self.data:
            log("FAULT lost write")


class Database:
    """Both clients append to one table. A broken lock would repeat a number."""

    def __init__(self):
        self.count = 0
        self.db = sqlite3.connect("/mnt/db", timeout=600, isolation_level=None)
        self.db.execute("create table if not exists log (number unique, host)")

    def step(self):
        self.db.execute("insert into log select count(*), ? from log", [HOST])
        self.count += 1

    def verify(self):
        rows = self.db.execute("select count(*) from log where host = ?", [HOST])
        found = rows.fetchall() + self.db.execute("pragma integrity_check").fetchall()
        if found != [(self.count,), ("ok",)]:
            log("FAULT database", found, "after", self.count)


def run(name):
    worker = globals()[name.title()]()
    deadline = time.monotonic() + 7200
    while (began := time.monotonic()) < deadline:
        try:
            worker.step()
            if time.monotonic() - began > 1:
                log("pause", name, round(time.monotonic() - began, 1))
            if os.path.exists(name + ".asked"):
                if hasattr(worker, "verify"):
                    worker.verify()
                os.remove(name + ".asked")
        except (OSError, sqlite3.Error) as error:
            log("FAULT", name, error)
        if name != "renamer" or not os.path.exists("busy"):
            time.sleep(1)


def lose_replies():
    """Makes one change of each kind while this host drops the server's packets."""
    changes = {
        "rename": lambda at: os.rename(f"{at}/old", f"{at}/new"),
        "unlink": lambda at: os.unlink(f"{at}/old"),
        "link": lambda at: os.link(f"{at}/old", f"{at}/new"),
        "mkdir": lambda at: os.mkdir(f"{at}/new"),
        "symlink": lambda at: os.symlink("old", f"{at}/new"),
        "create": lambda at: os.close(create(f"{at}/new", os.O_EXCL)),
        "set": lambda at: os.setxattr(f"{at}/old", "user.a", b"b", os.XATTR_CREATE),
        "unset": lambda at: os.removexattr(f"{at}/old", "user.a"),
    }
    for name in changes:
        os.mkdir(f"{OWN}/{name}")
        os.close(create(f"{OWN}/{name}/old"))
    changes["set"](f"{OWN}/unset")
    rules = "type filter hook input priority 0; tcp sport 2049 drop;"
    mute = ["nft", f"table ip mute {{ chain in {{ {rules} }}; }}"]
    muted = threading.Barrier(len(changes), lambda: subprocess.run(mute, check=True))

    def change(name):
        # With these caches filled, the change is the next call that the thread sends.
        # Linux may distrust the access rights that it cached before a thread began.
        for path in (f"{OWN}/{name}", f"{OWN}/{name}/old"):
            os.stat(path)
            assert os.access(path, os.W_OK)
        muted.wait(60)
        changes[name](f"{OWN}/{name}")

    with ThreadPoolExecutor(len(changes)) as pool:
        list(pool.map(change, changes))
    for name in changes:
        others = {"rename": ["new"], "unlink": [], "set": ["old"], "unset": ["old"]}
        expected = others.get(name, ["new", "old"])
        assert sorted(os.listdir(f"{OWN}/{name}")) == expected, name
    # The client also lists the file's ACL as an attribute.
    for name, expected in (("set", {"user.a"}), ("unset", set())):
        found = set(os.listxattr(f"{OWN}/{name}/old"))
        assert found - {"system.nfs4_acl"} == expected, found


os.makedirs(OWN, exist_ok=True)
for argument in sys.argv[1:]:
    if argument == "lose-replies":
        lose_replies()
    else:
        threading.Thread(target=run, args=[argument]).start()
