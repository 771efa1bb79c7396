"""The INFO fields and paths of the server that the Python scripts depend on."""

import os

# Fields of INFO replication.
LAST = "last"
MIN_MATCH_INDEX = "min_match_index"

SYNC_METHOD_FLAG = "--wal-sync-method"


def state_dir(directory):
    """Returns the directory that holds a node's tables."""
    return os.path.join(directory, "groups", "1", "state")


def incoming_dir(directory):
    """Returns the directory in which a node receives a snapshot."""
    return state_dir(directory) + ".incoming"
