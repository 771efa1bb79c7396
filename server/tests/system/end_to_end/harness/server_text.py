"""The INFO fields of the server that the Python scripts depend on."""

# Fields of INFO replication.
LAST = "last"
MIN_MATCH_INDEX = "min_match_index"
