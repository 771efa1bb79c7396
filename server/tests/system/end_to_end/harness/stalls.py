"""Block devices that stall together, under real file systems.

    ext4 -> loop device -> image in an outer ext4 -> loop device -> outer image

While the outer file system is frozen, every write to a device whose image it contains waits. A file
system stays frozen when the process that froze it dies. A separate process therefore does the
freezing, and thaws the file system even if the test is killed.
"""

import contextlib
import fcntl
import os
import select
import subprocess
import sys

from harness import CannotRun
from harness.disks import MKFS, run

# From linux/fs.h.
FIFREEZE, FITHAW = 0xC0045877, 0xC0045878
# From the kernel's Documentation/block/stat.rst.
WRITES_FIELD, WRITE_MS_FIELD = 4, 7


@contextlib.contextmanager
def new_ext4(image, size, path):
    """Mounts a new file system of `size` bytes at `path`. Call `make_mounts_private` first."""
    os.makedirs(path)
    with open(image, "wb") as file:
        file.truncate(size)
    run(*MKFS["ext4"], image)
    run("mount", "-o", "loop", image, path)
    try:
        yield
    finally:
        # The kernel detaches the loop device when the last user of the file system has gone.
        run("umount", "--lazy", path)
        os.remove(image)


@contextlib.contextmanager
def stalling(outer, stall_s):
    """Freezes the file system at `outer` for `stall_s` at a time, with only a moment in between."""
    process = subprocess.Popen(
        [sys.executable, "-m", __name__, outer, str(stall_s)],
        cwd=os.path.dirname(os.path.dirname(os.path.abspath(__file__))),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        # Signals for the test's process group must not end it while the file system is frozen.
        start_new_session=True,
    )
    with process:
        if not process.stdout.read(1):
            raise CannotRun(f"cannot freeze {outer}")
        yield
    if process.returncode != 0:
        raise CannotRun(f"the process that freezes {outer} ended with {process.returncode}")


def write_totals(path):
    """Returns the number of writes that the device of `path` has finished, and their total time in ms."""
    device = os.stat(path).st_dev
    with open(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat") as file:
        fields = file.read().split()
    return int(fields[WRITES_FIELD]), int(fields[WRITE_MS_FIELD])


def freeze_until_input_ends(outer, stall_s):
    """Prints one byte when the first stall has begun."""
    directory = os.open(outer, os.O_RDONLY)
    fcntl.ioctl(directory, FIFREEZE)
    try:
        os.write(1, b".")
        while not select.select([sys.stdin], [], [], stall_s)[0]:
            # The writes that were waiting get through, but the next ones wait again.
            fcntl.ioctl(directory, FITHAW)
            fcntl.ioctl(directory, FIFREEZE)
    finally:
        fcntl.ioctl(directory, FITHAW)


if __name__ == "__main__":
    freeze_until_input_ends(sys.argv[1], float(sys.argv[2]))
