"""The log messages, INFO fields and paths of the server that the Python scripts depend on."""

import os
import re

_COLOR = rb"(?:\x1b\[[0-9;]*m)*"

# Log messages. The group of ELECTED is the term.
ELECTED = re.compile(rb"new role.*role%s=%sLeader.*term%s=%s(\d+)" % ((_COLOR,) * 4))
DISK_FULL = b"its disk is full"
LOW_MEMORY = b"low on memory"

# Fields of INFO replication.
COMMITTED = "committed"
LAST = "last"
MIN_MATCH_INDEX = "min_match_index"
STATE_CORRUPTION = "state_corruption"
STATES_REPLACED = "states_replaced"

SYNC_METHOD_FLAG = "--wal-sync-method"


def state_dir(directory):
    """Returns the directory that holds a node's tables."""
    return os.path.join(directory, "groups", "1", "state")


def incoming_dir(directory):
    """Returns the directory in which a node receives a snapshot."""
    return state_dir(directory) + ".incoming"
