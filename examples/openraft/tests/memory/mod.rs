//! An in-memory state machine. openraft's test suite needs one beside the log store that it tests.

use std::io::{Error, Result};
use std::sync::{Arc, Mutex, MutexGuard};

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::{EntryPayload, RaftSnapshotBuilder, SnapshotMeta, StoredMembership};
use serde::{Deserialize, Serialize};

openraft::declare_raft_types!(
    /// Commands are strings, and responses are empty.
    pub(crate) Types: D = String, R = ()
);

type Snapshot = SnapshotOf<Types, Vec<u8>>;

/// Records the applied commands and the membership. Clones share the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct StateMachine(Arc<Mutex<State>>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct State {
    last: Option<LogIdOf<Types>>,
    membership: StoredMembershipOf<Types>,
    applied: Vec<String>,
    snapshot: Option<Vec<u8>>,
}

impl StateMachine {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }
}

impl State {
    fn current(&self, bytes: Vec<u8>) -> Snapshot {
        let meta =
            SnapshotMeta { last_log_id: self.last, last_membership: self.membership.clone() };
        Snapshot { meta, snapshot: bytes }
    }
}

impl RaftSnapshotBuilder<Types> for StateMachine {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> Result<Snapshot> {
        let mut state = self.lock();
        // Keep the old snapshot out of the new one.
        state.snapshot = None;
        let bytes = postcard::to_vec(&*state).expect("plain values can be encoded");
        state.snapshot = Some(bytes.clone());
        Ok(state.current(bytes))
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let state = self.lock();
        Ok((state.last, state.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<()>
    where
        S: Stream<Item = Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let mut state = self.lock();
            state.last = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(text) => state.applied.push(text),
                EntryPayload::Membership(members) => {
                    state.membership = StoredMembership::new(Some(entry.log_id), members);
                }
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Types>,
        bytes: Vec<u8>,
    ) -> Result<()> {
        let installed: State = postcard::from_bytes(&bytes).map_err(Error::other)?;
        let (last, membership) = (meta.last_log_id, meta.last_membership.clone());
        *self.lock() = State { last, membership, snapshot: Some(bytes), ..installed };
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>> {
        let state = self.lock();
        Ok(state.snapshot.clone().map(|bytes| state.current(bytes)))
    }
}
