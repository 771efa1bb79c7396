"""A disk with a volatile write cache, under a real file system.

    file system -> loop device -> FUSE file -> process with the cache -> image

The kernel turns a flush of the loop device into an fsync of the FUSE file. Only then must the
process copy its cache to the image. A power cut kills the process, so the cache is lost and every
later request fails. The process speaks the few requests of the FUSE protocol that one file needs.
"""

import collections
import ctypes
import errno
import mmap
import os
import random
import signal
import struct
import subprocess
import sys
import time

from harness import CannotRun, wait_for

SIZE = 2 << 30
SECTOR = 512
WRITE_MAX = 128 << 10
SMALL_CACHE_S = 0.005
MKFS = {
    "ext4": ["mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0"],
    "xfs": ["mkfs.xfs", "-q"],
    "btrfs": ["mkfs.btrfs", "-q"],
}

# From linux/fuse.h, linux/sched.h and linux/prctl.h.
GETATTR, OPEN, READ, WRITE, RELEASE, FSYNC, INIT = 3, 14, 15, 16, 18, 20, 26
WITHOUT_REPLY = (2, 36, 42)  # FORGET, INTERRUPT, BATCH_FORGET
IN_HEADER_LEN, WRITE_IN_LEN = 40, 40
BIG_WRITES, OPEN_DIRECT_IO = 1 << 5, 1
CLONE_NEWNS, SET_PDEATHSIG = 0x20000, 1

LIBC = ctypes.CDLL(None, use_errno=True)


def run(*command, **options):
    result = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    if result.returncode != 0:
        raise CannotRun(f"{' '.join(command)}: {result.stderr.strip()}")
    return result.stdout


def make_mounts_private():
    """Enters a new mount namespace, whose mounts and loop devices end with its last process."""
    if LIBC.unshare(CLONE_NEWNS) != 0:
        raise CannotRun(f"no mount namespace: {os.strerror(ctypes.get_errno())}")
    run("mount", "--make-rprivate", "/")


class Disk:
    """A new file system that is mounted at `path` while the disk has power."""

    def __init__(self, path, file_system):
        self.path, self.file_system = path, file_system
        self.image, self.file = f"{path}.image", f"{path}.fuse"
        self.process, self.cut_signal = None, None

        os.makedirs(path, exist_ok=True)
        with open(self.image, "wb") as image, open(self.file, "wb"):
            image.truncate(SIZE)
        run(*MKFS[file_system], self.image)

    def power_on(self, seed=0, early_share=0.0):
        """Mounts the file system. A part of `early_share` of the writes is stored before a flush."""
        with open("/dev/fuse", "r+b", buffering=0) as fuse:
            number = fuse.fileno()
            options = f"fd={number},rootmode=100600,user_id=0,group_id=0".encode()
            if LIBC.mount(b"disk", self.file.encode(), b"fuse", ctypes.c_ulong(0), options) != 0:
                raise CannotRun(f"cannot mount FUSE: {os.strerror(ctypes.get_errno())}")

            arguments = map(str, (number, self.image, seed, early_share))
            self.process = subprocess.Popen(
                [sys.executable, "-m", __name__, *arguments],
                cwd=os.path.dirname(os.path.dirname(os.path.abspath(__file__))),
                pass_fds=[number],
            )

        self.cut_signal = signal.SIGKILL

        # Unmounting also detaches a loop device that `mount` has set up.
        run("mount", "-t", self.file_system, "-o", "loop", self.file, self.path)

    def ignore_flushes(self):
        """Makes the disk confirm flushes without storing anything, until its power is cut."""
        self.process.send_signal(signal.SIGUSR1)

    def use_small_cache(self):
        """Makes the disk ignore flushes, and store each write `SMALL_CACHE_S` after it has arrived."""
        self.process.send_signal(signal.SIGUSR2)
        self.cut_signal = signal.SIGTERM

    def turn_barriers_off(self):
        """Makes ext4 send no more flushes, until it is unmounted."""
        run("mount", "-o", "remount,barrier=0", self.path)

    def cut_power(self):
        if self.process:
            self.process.send_signal(self.cut_signal)
            self.process.wait()

    def unmount(self):
        """Cuts the power if it is still on, and makes the kernel forget the file system."""
        if not self.process:
            return
        self.cut_power()
        self.process = None

        # The I/O of a killed process, and then the loop device, hold their mounts for a moment.
        for path in (self.path, self.file):
            wait_for(f"{path} is unmounted", lambda: not is_busy(path), failure=CannotRun)


def is_busy(path):
    """Tries to unmount `path`."""
    return LIBC.umount(path.encode()) != 0 and ctypes.get_errno() == errno.EBUSY


class Cache:
    """The contents of the disk as its user sees them, and the ranges that the image lacks."""

    def __init__(self, image, seed, early_share):
        self.image = os.open(image, os.O_RDWR)
        self.contents = mmap.mmap(self.image, SIZE, flags=mmap.MAP_PRIVATE)
        self.dirty = []
        self.random = random.Random(seed)
        self.early_share, self.ignores_flush = early_share, False
        # With a small cache, the writes that the image lacks, each with its deadline.
        self.is_small, self.recent = False, collections.deque()

    def write(self, start, data):
        end = start + len(data)
        self.contents[start:end] = data
        if self.is_small:
            self.store_due()
            self.recent.append((time.monotonic() + SMALL_CACHE_S, start, data))
            return
        self.dirty.append((start, end))

        # A cut then finds this write torn, and stored ahead of earlier ones.
        if self.random.random() < self.early_share:
            first = self.random.randrange(start, end, SECTOR)
            self.store(first, self.random.randrange(first, end, SECTOR) + SECTOR)

    def flush(self):
        if self.ignores_flush:
            return
        self.random.shuffle(self.dirty)
        while self.dirty:
            self.store(*self.dirty.pop())

    def store(self, start, end):
        # Unlike a copy in memory, a system call is not killed in the middle of a sector.
        assert os.pwrite(self.image, self.contents[start:end], start) == end - start

    def store_due(self):
        """Stores the writes that have left a small cache. It may be interrupted and called again."""
        now = time.monotonic()
        self.flush()
        while self.recent and self.recent[0][0] <= now:
            _, start, data = self.recent[0]
            assert os.pwrite(self.image, data, start) == len(data)
            self.recent.popleft()

    def answer(self, opcode, body):
        """Returns the body of the reply, or None if the request is not supported."""
        if opcode == INIT:
            return struct.pack("=4I2HI", 7, 22, 0, BIG_WRITES, 0, 0, WRITE_MAX)
        if opcode == GETATTR:
            attributes = (1, SIZE, SIZE // SECTOR, *[0] * 6, 0o100600, 1, 0, 0, 0, 4096, 0)
            return struct.pack("=Q2I6Q10I", 3600, 0, 0, *attributes)
        if opcode == OPEN:
            return struct.pack("=Q2I", 0, OPEN_DIRECT_IO, 0)

        if opcode in (READ, WRITE):
            _, start, length = struct.unpack_from("=2QI", body)
            if opcode == READ:
                return self.contents[start : start + length]
            self.write(start, body[WRITE_IN_LEN:])
            return struct.pack("=2I", length, 0)

        if opcode == FSYNC:
            self.flush()
        return b"" if opcode in (FSYNC, RELEASE) else None


def serve(fuse, cache):
    LIBC.prctl(SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    signal.signal(signal.SIGUSR1, lambda *_: setattr(cache, "ignores_flush", True))
    signal.signal(signal.SIGUSR2, lambda *_: setattr(cache, "is_small", True))
    # A kill would also lose the writes that are only waiting for this process to run.
    signal.signal(signal.SIGTERM, lambda *_: (cache.store_due(), os._exit(0)))
    while True:
        request = os.read(fuse, WRITE_MAX + 4096)
        _, opcode, unique = struct.unpack_from("=2IQ", request)
        if opcode in WITHOUT_REPLY:
            continue

        body = cache.answer(opcode, memoryview(request)[IN_HEADER_LEN:])
        error = -errno.ENOSYS if body is None else 0
        body = body or b""
        os.write(fuse, struct.pack("=IiQ", 16 + len(body), error, unique) + body)


if __name__ == "__main__":
    serve(int(sys.argv[1]), Cache(sys.argv[2], int(sys.argv[3]), float(sys.argv[4])))
