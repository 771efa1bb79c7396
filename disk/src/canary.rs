//! Deliberate bugs that the tests must detect. They are compiled in only with debug assertions or
//! the `canary` feature.
//!
//! `docs/internals/canaries.md` says how to check them and to add one. `switch_on` enables one
//! for the whole process. In a release build, [`is_on`] is the constant `false` and costs nothing.

/// Whether canaries are compiled in. A release build of the server then fails, unless the server's
/// own feature `canary` is enabled.
pub const COMPILED: bool = cfg!(any(feature = "canary", debug_assertions));

/// A leader counts itself before its own sync.
pub const LEADER_COUNTS_UNSYNCED: u8 = 1;
/// A follower acknowledges before its sync.
pub const FOLLOWER_ACKNOWLEDGES_UNSYNCED: u8 = 2;
/// A vote is not persisted.
pub const VOTE_NOT_PERSISTED: u8 = 3;
/// A vote is answered before its sync.
pub const VOTE_ANSWERED_BEFORE_SYNC: u8 = 4;
/// A term is not persisted.
pub const TERM_NOT_PERSISTED: u8 = 5;
/// No directory sync after creating a file.
pub const NO_DIRECTORY_SYNC_AFTER_CREATE: u8 = 6;
/// No directory sync after renaming the manifest.
pub const NO_DIRECTORY_SYNC_AFTER_RENAME: u8 = 7;
/// A conflicting suffix is not truncated.
pub const CONFLICT_NOT_TRUNCATED: u8 = 8;
/// The previous entry's term is not checked.
pub const PREVIOUS_TERM_NOT_CHECKED: u8 = 9;
/// An entry of an old term is committed by counting.
pub const OLD_TERM_COMMITTED_BY_COUNTING: u8 = 10;
/// Entries are applied before they are committed.
pub const APPLIED_BEFORE_COMMITTED: u8 = 11;
/// A snapshot is installed without a sync.
pub const SNAPSHOT_NOT_SYNCED: u8 = 12;
/// A snapshot's index is newer than its data.
pub const SNAPSHOT_NEWER_THAN_DATA: u8 = 13;
/// The log is trimmed beyond the durable checkpoint.
pub const LOG_TRIMMED_TOO_FAR: u8 = 14;
/// A deposed leader serves reads.
pub const STALE_READ_ON_DEPOSED_LEADER: u8 = 15;
/// A leader reads before the first commit of its term.
pub const READ_BEFORE_FIRST_COMMIT: u8 = 16;
/// A read is answered before its read index has been applied.
pub const READ_BEFORE_APPLY: u8 = 17;
/// Corruption is mistaken for a torn tail.
pub const CORRUPTION_TAKEN_FOR_TORN_TAIL: u8 = 18;
/// A sync error is ignored.
pub const SYNC_ERROR_IGNORED: u8 = 19;
/// A failed sync is retried and the result is trusted.
pub const SYNC_RETRIED_AND_BELIEVED: u8 = 20;
/// Recovery trusts the page cache.
pub const RECOVERY_TRUSTS_PAGE_CACHE: u8 = 21;
/// Old groups of a recycled segment are valid again.
pub const RECYCLED_GROUPS_VALID_AGAIN: u8 = 22;
/// Checksums are not verified.
pub const CHECKSUM_NOT_VERIFIED: u8 = 23;
/// A joint quorum is counted as one majority.
pub const JOINT_QUORUM_AS_ONE_MAJORITY: u8 = 24;
/// A replica with an empty disk votes under its old identity.
pub const EMPTY_DISK_VOTES: u8 = 25;
/// A retried request is applied twice.
pub const RETRY_APPLIED_TWICE: u8 = 26;
/// The table of sessions is missing from the snapshot.
pub const SESSIONS_NOT_IN_SNAPSHOT: u8 = 27;
/// An election is won with half of the votes instead of a majority.
pub const ELECTION_BY_HALF: u8 = 28;
/// A lease is measured by a clock that jumps.
pub const LEASE_BY_WALL_CLOCK: u8 = 29;
/// Compaction drops the newest version, or a tombstone that is still needed.
pub const COMPACTION_DROPS_NEEDED: u8 = 30;
/// A range tombstone is forgotten although a table still has cells that it hides.
pub const RANGE_TOMBSTONE_FORGOTTEN_EARLY: u8 = 105;
/// The checksum does not cover the position.
pub const POSITION_NOT_COVERED: u8 = 31;
/// Part of a batch becomes visible when the disk is full.
pub const HALF_BATCH_VISIBLE: u8 = 32;
/// The records of an atomic batch are spread over several groups.
pub const BATCH_SPANS_GROUPS: u8 = 136;
/// A durable entry is applied while its writer is still preparing it.
pub const APPLIED_WHILE_PREPARED: u8 = 190;
/// An entry at level `Memory` is applied while its writer is still preparing it.
pub const EARLY_WHILE_PREPARED: u8 = 191;
/// An entry that could not be written to the journal is committed before it is durable.
pub const EARLY_WITHOUT_JOURNAL: u8 = 192;
/// A writer inserts its rows although an earlier entry may still drop their keyspace.
pub const INSERTED_BEFORE_KEYSPACE_CHANGE: u8 = 193;
/// The rows of an entry are not inserted again after their memtable was sealed without it.
pub const INSERTED_IN_SEALED_MEMTABLE: u8 = 194;
/// A sealed memtable shows the rows of entries that were not applied when it was sealed.
pub const SEALED_MEMTABLE_SHOWS_LATER_ROWS: u8 = 195;
/// An entry whose rows are in the next memtable is applied to the active one.
pub const NEXT_MEMTABLE_NOT_STARTED: u8 = 196;
/// A rewrite of value files drops a value that a table points at.
pub const REWRITE_DROPS_LIVE_VALUE: u8 = 33;
/// The durable watermark does not advance.
pub const WATERMARK_STANDS_STILL: u8 = 34;
/// A thread that was woken too late to lead a group commit parks on the shared waiter, where it
/// cannot be woken individually.
pub const LEADER_PARKS_ON_SHARED_WAITER: u8 = 35;
/// No thread takes over reaping when the reaping thread leaves.
pub const REAPER_NOT_REPLACED: u8 = 36;
/// An append returns the log's last LSN, which may belong to another append by then.
pub const LSN_READ_LATE: u8 = 37;
/// A segment is started while writes to the previous one are in flight.
pub const SEGMENT_BEGINS_EARLY: u8 = 38;
/// A group is acknowledged although an earlier one is not durable.
pub const GAP_ACKNOWLEDGED: u8 = 39;
/// Committed entries are supplied to repair a log whose entry before the corruption was never
/// committed.
pub const REPAIRED_BEHIND_ANOTHER_TERM: u8 = 43;
/// A restart forgets the newest membership change.
pub const MEMBERS_FORGOTTEN: u8 = 46;
/// A directory is locked while writes of an earlier process to it are still in flight.
pub const LATE_WRITES_NOT_AWAITED: u8 = 47;
/// A reply is matched to a proposal by its index, without regard to the term.
pub const REPLY_MATCHED_BY_INDEX: u8 = 48;
/// A forwarded write whose outcome is unknown is sent again to the next leader.
pub const FORWARD_RESENT: u8 = 49;
/// A leader executes a forwarded write that arrives after it has refused it as lost.
pub const REFUSED_FORWARD_EXECUTED: u8 = 220;
/// A leader refuses a forwarded write as lost although it is in progress.
pub const ADMITTED_FORWARD_REFUSED: u8 = 221;
/// A replica does not notice a gap in the numbers of broadcasts.
pub const BROADCAST_GAP_IGNORED: u8 = 222;
/// A stopping follower closes without waiting for the writes that it has forwarded.
pub const CLOSED_WITH_FORWARDS: u8 = 223;
/// A stopping leader closes without waiting for a successor.
pub const CLOSED_AS_LEADER: u8 = 224;
/// A node that is leaving the cluster keeps forwarding writes.
pub const LEAVING_NODE_FORWARDS: u8 = 225;
/// The notice of a commit is held back from a node whose client may wait for it.
pub const NOTICE_HELD_FROM_CLIENT: u8 = 226;
/// Under the commit rule `all`, a new leader commits before the map records its term.
pub const COMMIT_BEFORE_TERM_RECORDED: u8 = 81;
/// A leader stops waiting for a member before the map has removed it from the in-sync set.
pub const REMOVED_BEFORE_DECISION: u8 = 82;
/// A member is added to the in-sync set before it has all committed entries.
pub const ADDED_BEFORE_SYNCED: u8 = 83;
/// A leader does not wait for a member whose addition to the in-sync set is undecided.
pub const UNDECIDED_MEMBER_NOT_AWAITED: u8 = 84;
/// A late change of the in-sync set is applied although the set has changed since.
pub const LATE_IN_SYNC_CHANGE_APPLIED: u8 = 85;
/// The first in-sync set is recorded before all replicas know that the commit rule is `all`.
pub const COMMIT_RULE_NOT_CONFIRMED: u8 = 86;
/// A member of a chain acknowledges an append on behalf of the members to which it forwards it.
pub const RELAY_ACKNOWLEDGES_FOR_DOWNSTREAM: u8 = 87;
/// Writes that add data are accepted until the reserve of disk space is used up.
pub const RESERVE_SPENT_ON_GROWTH: u8 = 95;
/// The reserve of disk space is only counted, so another program can take it.
pub const RESERVE_NOT_HELD: u8 = 96;
/// A leader ignores the reports of followers whose disks are full.
pub const FULL_FOLLOWERS_IGNORED: u8 = 97;
/// A full follower stores all that its leader has sent before the report of the full disk arrives.
pub const FULL_FOLLOWER_TAKES_ALL: u8 = 186;
/// The target of a slot move opens the slots without the last changed rows.
pub const OPENED_BEFORE_TAIL: u8 = 59;
/// The source of a slot move reopens sealed slots because the target does not answer.
pub const UNSEALED_ON_TIMEOUT: u8 = 60;
/// The ownership of a slot is checked when a write is proposed, but not when it is applied.
pub const OWNERSHIP_NOT_CHECKED_AT_APPLY: u8 = 61;
/// Promised slots join a move that may have begun.
pub const RUNNING_MOVE_EXTENDED: u8 = 62;
/// A watch does not notice that its key was written.
pub const WATCH_MISSES_WRITE: u8 = 67;
/// A watch that the executor does not know counts as unchanged.
pub const UNKNOWN_WATCH_HOLDS: u8 = 68;
/// A transaction ends at its first failing command.
pub const TRANSACTION_HALF_APPLIED: u8 = 69;
/// The executor starts before an entry of its term is installed.
pub const EXECUTOR_STARTS_EARLY: u8 = 110;
/// A round is appended although the term in which it ran has ended.
pub const ROUND_APPENDED_IN_LATER_TERM: u8 = 111;
/// The executor continues after one of its rounds was refused.
pub const ROUND_KEPT_AFTER_REFUSAL: u8 = 112;
/// A round without changes replies before the rounds that it has seen are committed.
pub const REPLY_BEFORE_EARLIER_COMMIT: u8 = 113;
/// A round without changes replies without confirming that its node still leads.
pub const REPLY_WITHOUT_CONFIRMATION: u8 = 114;
/// The overlay drops a row when its first change is installed, and not its last.
pub const OVERLAY_DROPS_ROW_EARLY: u8 = 115;
/// A request that fails keeps the rows that it has written.
pub const FAILED_REQUEST_NOT_UNDONE: u8 = 116;
/// A waiter is served although its client has cancelled the wait.
pub const CANCELLED_WAITER_SERVED: u8 = 117;
/// A round without changes publishes its messages before earlier rounds are committed.
pub const BROADCAST_BEFORE_COMMIT: u8 = 118;
/// A replica delivers a broadcast that a later one has overtaken.
pub const LATE_BROADCAST_DELIVERED: u8 = 127;
/// A waiter gets an element whose removal is in no round.
pub const WAITER_SERVED_OUTSIDE_ROUND: u8 = 119;
/// The parts of a large round include the head of the new collection.
pub const HEAD_IN_PART: u8 = 120;
/// A round with changes replies before its entry is committed.
pub const REPLY_BEFORE_COMMIT: u8 = 121;
/// The first attempt at a request is executed although its repetition has left a receipt.
pub const LATE_ATTEMPT_EXECUTED: u8 = 122;
/// Background deletion removes only a few rows with each request.
pub const DELETION_SLOWED: u8 = 160;
/// A collection is deleted as a range while a mover is copying its rows.
pub const RANGE_DELETED_DURING_MOVE: u8 = 161;
/// Writers are not slowed while they outrun a peer that catches up from a snapshot.
pub const WRITERS_OUTRUN_SNAPSHOT: u8 = 162;
/// The vote of a replica that may have lost acknowledged entries counts like any other.
pub const CONDITIONAL_VOTE_COUNTED: u8 = 53;
/// A save of the hard state writes only one slot, so a corrupt slot can lose a vote.
pub const HARD_STATE_WRITTEN_ONCE: u8 = 54;
/// A replica that has lost its log votes for a candidate that lacks the newest membership change.
pub const REMOVED_CANDIDATE_GETS_VOTE: u8 = 55;
/// A replica that has lost its log votes for a candidate that has not applied the newest change.
pub const UNINFORMED_CANDIDATE_GETS_VOTE: u8 = 58;
/// A replica that the map no longer lists keeps taking part in Raft.
pub const OLD_MEMBER_NOT_FENCED: u8 = 56;
/// A survivor keeps its data although the group is rebuilt from an older log.
pub const NEWER_SURVIVOR_KEEPS_DATA: u8 = 57;
/// The replicas of an embedded store apply a transaction without validating its reads.
pub const PROOF_NOT_CHECKED: u8 = 140;
/// The proof of a transaction covers the keys that it has looked up, but not its scans.
pub const PROOF_OMITS_SCANS: u8 = 141;
/// An embedded store repeats a request with an unknown outcome under a new number.
pub const RETRY_GETS_NEW_NUMBER: u8 = 142;
/// A request that an embedded store has abandoned can still be executed after a later one.
pub const ABANDONED_REQUEST_STAYS_VALID: u8 = 143;
/// A replica of an embedded store leaves deletions out of its memory of recent writes.
pub const RECENT_DELETIONS_IGNORED: u8 = 144;
/// It trusts that memory for a transaction that is older than the memory.
pub const RECENT_WRITES_TRUSTED_TOO_FAR: u8 = 145;
/// It keeps that memory when a snapshot skips entries.
pub const RECENT_WRITES_OUTLIVE_SNAPSHOT: u8 = 146;
/// It trusts that memory for a transaction that has read an uncommitted write.
pub const PENDING_READS_TRUSTED: u8 = 147;
/// It executes a request that has arrived before the one that it follows.
pub const EARLY_REQUEST_EXECUTED: u8 = 148;
/// It applies a transaction although a key that the transaction saw has expired.
pub const DEADLINE_IGNORED: u8 = 149;
/// A Paxos acceptor accepts a proposal although it has promised a higher ballot.
pub const PROMISE_BROKEN: u8 = 73;
/// A Paxos proposer proposes its own value although an acceptor has reported another.
pub const ACCEPTED_VALUE_IGNORED: u8 = 74;
/// A Paxos acceptor answers without saving its state.
pub const ACCEPTOR_NOT_SAVED: u8 = 75;
/// A node that has lost its directory answers as the acceptor that it was before.
pub const WIPED_ACCEPTOR_ANSWERS: u8 = 76;
/// A change of the users is acknowledged while a node that lacks it still has a lease.
pub const USERS_ACKNOWLEDGED_EARLY: u8 = 184;
/// One acceptor is enough to renew the lease on the users.
pub const USERS_LEASE_WITHOUT_MAJORITY: u8 = 185;
/// A proxy keeps repeating a blocked command that has been recalled.
pub const RECALLED_COMMAND_REPEATED: u8 = 50;
/// `CLUSTER SETSLOT` answers from a map that lacks the last move.
pub const SETSLOT_TRUSTS_OLD_MAP: u8 = 51;
/// The time behind slow work counts against the retries of a write.
pub const SLOW_WORK_USES_UP_RETRIES: u8 = 52;
/// A blocked `XREAD` fails when its group has been retired.
pub const READER_FAILS_WITH_GROUP: u8 = 63;
/// A node that is starting serves clients before it knows the cluster's users.
pub const NEW_NODE_TRUSTS_ITS_USERS: u8 = 64;
/// A server acknowledges a change of the users without waiting for the other nodes.
pub const USERS_NOT_AWAITED: u8 = 65;
/// A leader with a full disk refuses writes that its successor could store.
pub const FULL_LEADER_REFUSES_AT_ONCE: u8 = 66;
/// The error for a full disk advises deletions that no majority could store.
pub const FULL_DISK_ADVICE_IGNORES_MAJORITY: u8 = 70;
/// A response is lost if its node has not dialed the caller yet.
pub const EARLY_RESPONSE_DROPPED: u8 = 71;
/// A cluster is founded although a listed node has not answered.
pub const FOUNDED_WITHOUT_ALL_NODES: u8 = 150;
/// `cluster init` founds a cluster although a listed node belongs to one.
pub const FOUNDED_BESIDE_A_CLUSTER: u8 = 151;
/// A node with the data of a standalone store joins an existing cluster.
pub const NODE_WITH_DATA_JOINS: u8 = 152;
/// A node keeps serving after it has met an older cluster under the same addresses.
pub const YOUNGER_CLUSTER_SERVES: u8 = 153;
/// A node that is left over from a dead cluster fences the cluster that has replaced it.
pub const DEAD_CLUSTER_FENCES: u8 = 154;
/// A node takes part although a peer has seen its directory further on.
pub const ROLLBACK_IGNORED: u8 = 155;
/// A node accepts a second process with the identity of a running peer.
pub const CLONE_IS_LINKED: u8 = 156;
/// A block of a table is verified only the first time that it is read from its file.
pub const BLOCK_VERIFIED_ONLY_ONCE: u8 = 90;
/// A failed write-back of a table is ignored, because the final sync succeeds.
pub const WRITE_BACK_ERROR_IGNORED: u8 = 91;
/// Compactions of adjacent levels run together although their key ranges overlap.
pub const COMPACTIONS_OVERLAP: u8 = 100;
/// A compaction records garbage totals that ignore what concurrent compactions have counted.
pub const CONCURRENT_GARBAGE_LOST: u8 = 101;
/// A part of a compaction is installed before an earlier one.
pub const PARTS_INSTALLED_OUT_OF_ORDER: u8 = 201;
/// A step of a compaction leaves the cells that it has merged in an input that continues.
pub const CONTINUING_INPUT_NOT_TRIMMED: u8 = 202;
/// A flush is installed while some of its parts are unfinished.
pub const FLUSH_INSTALLED_IN_PART: u8 = 203;
/// Writers run at full speed until the store stalls.
pub const WRITERS_NOT_THROTTLED: u8 = 204;
/// A leader ignores the rates and the lag of its followers when it limits writers.
pub const SLOW_VOTERS_IGNORED: u8 = 210;
/// A round is appended while the fragments of an earlier round are still being logged.
pub const ROUND_OVERTAKES_FRAGMENTS: u8 = 211;
/// The fragments of an entry that was given up stay in the store.
pub const FRAGMENTS_NOT_DISCARDED: u8 = 212;
/// A follower whose log is full keeps its stalled entries when it hears of a new leader.
pub const STALLED_ENTRIES_KEPT: u8 = 230;
/// A follower whose log is stalled answers no heartbeats.
pub const STALLED_FOLLOWER_SILENT: u8 = 231;
/// A follower whose log is stalled ignores snapshots.
pub const STALLED_FOLLOWER_IGNORES_SNAPSHOT: u8 = 232;
/// A cluster is founded although two listed nodes have data.
pub const FOUNDED_WITH_TWO_STORES: u8 = 233;
/// `cluster init` founds an empty cluster although a listed node has data.
pub const INIT_IGNORES_DATA: u8 = 234;
/// A listed node that is running, but whose call fails, counts as unreachable.
pub const FAILED_CALL_IGNORED: u8 = 235;
/// An empty node follows a dead cluster that has called it, although it lists the successor.
pub const DEAD_CLUSTER_CAPTURES_NODE: u8 = 236;
/// An empty node follows a cluster that has called it, although its list is meant for another.
pub const STRANGER_CAPTURES_NODE: u8 = 237;
/// A process at another address takes the place of one that has been silent only briefly.
pub const STALLED_PROCESS_DISPLACED: u8 = 238;
/// A call counts as evidence although its sender has dialled another address.
pub const RELAYED_CALL_COUNTS: u8 = 239;
/// Any answer at a caller's address confirms the caller.
pub const CALL_BACK_UNCHECKED: u8 = 240;
/// A node yields to a cluster that has only copied its list.
pub const COPIED_LIST_FENCES: u8 = 241;
/// A cluster of several nodes yields to an unrelated one that has had one of its addresses.
pub const STRANGER_FENCES: u8 = 242;
/// Recovery does not compare the end of the log with the saved watermark.
pub const WATERMARK_FILE_IGNORED: u8 = 244;
/// The cluster version is raised although a node is silent or runs an older program.
pub const VERSION_RAISED_WITHOUT_ALL_NODES: u8 = 130;
/// A cluster version is activated before every node has saved that it is required.
pub const VERSION_ACTIVATED_EARLY: u8 = 131;
/// A program saves and opens a map that requires a newer cluster version.
pub const OLD_PROGRAM_TAKES_PART: u8 = 132;
/// Opening removes the tables of an ingestion that is in the WAL but not yet in the manifest.
pub const INGESTED_TABLES_TAKEN_FOR_ORPHANS: u8 = 245;
/// The cells of an ingested table are read with the index that the file stores.
pub const INGESTED_INDEX_IGNORED: u8 = 246;
/// Scans keep skipping the ranges that were empty before an ingestion.
pub const DEAD_RANGES_OUTLIVE_INGESTION: u8 = 247;
/// A transaction is not validated against range deletions.
pub const RANGE_DELETION_CAUSES_NO_CONFLICT: u8 = 248;
/// A transaction that is older than the history of writes does not repeat its reads.
pub const FORGOTTEN_WRITES_IGNORED: u8 = 249;
/// A transaction commits the writes that a rollback to a savepoint has undone.
pub const UNDONE_WRITES_COMMITTED: u8 = 250;
/// A flush does not record the new name of a keyspace.
pub const RENAME_NOT_IN_MANIFEST: u8 = 251;
/// A swap renames only one of its keyspaces.
pub const SWAP_HALF_APPLIED: u8 = 252;
/// An outdated row of the expiry index deletes a key that has been renewed.
pub const RENEWED_KEY_PURGED: u8 = 253;
/// The first command of a term runs before the writes that were logged earlier are applied.
pub const EXECUTOR_TRIGGERED_EARLY: u8 = 254;
/// A command does not see the uncommitted plain writes and transactions before it.
pub const COMMAND_MISSES_PENDING_WRITES: u8 = 243;
/// A command sees the writes of a transaction that the replicas will refuse.
pub const COMMAND_READS_CONFLICTING_WRITE: u8 = 229;
/// A command sees the writes of a repeated request, which the replicas will skip.
pub const REPEATED_REQUEST_FOLLOWED: u8 = 228;
/// A command runs before a request is applied whose effect the executor does not know.
pub const UNFOLLOWED_REQUEST_NOT_AWAITED: u8 = 227;
/// A lookup ignores slot 0 while the keys of its prefix are being relocated.
pub const RELOCATION_WITHOUT_FALLBACK: u8 = 170;
/// A collection keeps its id when its head goes to another slot.
pub const ID_KEPT_ACROSS_SLOTS: u8 = 171;
/// A block is released before its relocation has ended.
pub const RELEASED_BEFORE_RELOCATION: u8 = 172;
/// The home begins a move whatever the stage of the rule is.
pub const HOME_TRUSTS_PLANNER: u8 = 173;
/// A block joins the home before all its slots are back.
pub const JOINED_WHILE_AWAY: u8 = 174;
/// A group other than the home keeps a rule after the last of its slots has left.
pub const OLD_RULE_KEPT: u8 = 175;
/// A rule is removed while its block has keys.
pub const RULE_REMOVED_WITH_KEYS: u8 = 176;
/// The home follows rules that are older than those it has seen.
pub const LATE_RULES_FOLLOWED: u8 = 177;
/// A slot move sends the deletion of a flushed head, which hits the live key with that name.
pub const FLUSHED_HEAD_MOVED: u8 = 178;
/// A subscription is confirmed before the other nodes know it.
pub const SUBSCRIPTION_CONFIRMED_EARLY: u8 = 217;
/// A subscriber stays connected although a message for it may have been lost.
pub const MESSAGE_GAP_IGNORED: u8 = 218;
/// A subscriber stays connected although its node does not hear a publisher's.
pub const CUT_LINK_IGNORED: u8 = 187;
/// A new leader removes a voter at once, because it has not heard from it yet.
pub const REMOVAL_WITHOUT_GRACE: u8 = 219;
/// Only the new expiry time of a key is logged, although its value has changed in the same round.
pub const RENEWAL_HIDES_WRITE: u8 = 213;

#[cfg(any(feature = "canary", debug_assertions))]
static ON: std::sync::atomic::AtomicU8 = std::sync::atomic::AtomicU8::new(0);

/// Whether this canary is switched on.
#[cfg(any(feature = "canary", debug_assertions))]
pub fn is_on(number: u8) -> bool {
    ON.load(std::sync::atomic::Ordering::Relaxed) == number
}

/// Whether this canary is switched on: never, in a build without canaries.
#[cfg(not(any(feature = "canary", debug_assertions)))]
#[inline(always)]
pub const fn is_on(_number: u8) -> bool {
    false
}

/// Switches one canary on and all others off; 0 switches all off.
#[cfg(any(feature = "canary", debug_assertions))]
pub fn switch_on(number: u8) {
    ON.store(number, std::sync::atomic::Ordering::Relaxed);
}

/// Whether the calling sync is to do nothing, for `.ci/steps/missing-syncs`.
///
/// `STRANDLINE_TEST_SKIP_SYNC` names such calls as `FILE:LINE`, with commas between them. While it
/// is set, each call is printed when it is first reached. Like a canary, this needs the feature
/// `canary` or debug assertions. It applies only to a disk that `is_simulated`.
#[inline]
#[track_caller]
pub fn skips_sync(is_simulated: impl FnOnce() -> bool) -> bool {
    use std::collections::BTreeMap;
    use std::panic::Location;
    use std::sync::{LazyLock, Mutex};

    static NAMED: LazyLock<Option<String>> =
        LazyLock::new(|| std::env::var("STRANDLINE_TEST_SKIP_SYNC").ok());
    static REACHED: Mutex<BTreeMap<&Location<'_>, bool>> = Mutex::new(BTreeMap::new());

    if !cfg!(any(feature = "canary", debug_assertions)) {
        return false;
    }
    let Some(named) = NAMED.as_ref().filter(|_| is_simulated()) else { return false };

    let caller = Location::caller();
    *crate::sync::lock(&REACHED).entry(caller).or_insert_with(|| {
        let call = format!("{}:{}", caller.file(), caller.line());
        eprintln!("reached the sync at {call}");
        named.split(',').any(|name| name == call)
    })
}
