"""The workers of tests/vm/nfs-failover. Each argument starts one."""

import fcntl
import os
import sys
import threading
import time

os.chdir("/run/share")


def log(*words):
    with open("events", "a") as events:
        print(*words, file=events)


def create(name, flags=0):
    return os.open("/mnt/" + name, os.O_RDWR | os.O_CREAT | flags)


class Holder:
    def __init__(self):
        self.file = create("lock", os.O_DIRECT)
        fcntl.lockf(self.file, fcntl.LOCK_EX)

    def step(self):
        # Linux returns EIO once the lock is lost.
        os.pwrite(self.file, b"held", 0)


class Rival:
    def __init__(self):
        self.file = create("lock")

    def step(self):
        try:
            fcntl.lockf(self.file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return
        log("FAULT stolen lock")


class Renamer:
    """Renames N to N+1, so the next rename finds an acknowledged one that was undone."""

    count = 0

    def __init__(self):
        os.mkdir("/mnt/names")
        os.close(create("names/0"))

    def step(self):
        try:
            os.rename(f"/mnt/names/{Renamer.count}", f"/mnt/names/{Renamer.count + 1}")
            Renamer.count += 1
        except FileNotFoundError:
            with open("/proc/sys/vm/drop_caches", "w") as caches:
                caches.write("3")
            (found,) = map(int, os.listdir("/mnt/names"))
            log(
                "replayed rename:"
                if found == Renamer.count + 1
                else "FAULT lost rename:",
                f"ENOENT for {Renamer.count}, the server has {found}",
            )
            Renamer.count = found


class Writer:
    def __init__(self):
        self.file = create("data")
        self.direct = create("data", os.O_DIRECT)
        self.data = bytearray()

    def step(self):
        block = os.urandom(4096)
        os.pwrite(self.file, block, len(self.data))
        os.fsync(self.file)
        self.data += block
        if os.path.exists("verify"):
            if os.pread(self.direct, len(self.data), 0) != self.data:
                log("FAULT lost write")
            log(
                "total",
                len(self.data) // 4096,
                "verified writes,",
                Renamer.count,
                "renames",
            )
            os.remove("verify")


def run(name):
    worker = globals()[name.title()]()
    deadline = time.monotonic() + 3600
    while (began := time.monotonic()) < deadline:
        try:
            worker.step()
        except OSError as error:
            log("FAULT", name, error.strerror)
        if time.monotonic() - began > 0.5:
            log("pause", name, round(time.monotonic() - began, 1))
        open(name + ".progress", "w").close()
        if name != "renamer" or not os.path.exists("busy"):
            time.sleep(0.5)


for name in sys.argv[1:]:
    threading.Thread(target=run, args=[name]).start()
