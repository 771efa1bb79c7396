//! The calls that only a replicated store has.

use std::collections::BTreeMap;
use std::sync::Arc;

use pyo3::prelude::*;
use strandline::replicated::{self, ModeChange};

use super::Fields;
use crate::arguments::timestamp;
use crate::errors::{Failure, Result};
use crate::store::{Shared, Store, parse};

#[pyclass(frozen, module = "strandline._native")]
pub(crate) struct Group(Arc<Shared>);

fn by_node<T>(list: &[(u64, T)]) -> BTreeMap<u64, &T> {
    list.iter().map(|(node, about)| (*node, about)).collect()
}

impl Group {
    fn group(&self) -> Result<replicated::Group> {
        self.0.db()?.group().ok_or_else(|| Failure::invalid("the store is not replicated"))
    }

    fn call<T: Send + 'static>(
        &self,
        py: Python<'_>,
        work: impl FnOnce(replicated::Group) -> strandline::Result<T> + Send + 'static,
    ) -> Result<T> {
        let group = self.group()?;
        self.0.call(py, || work(group))
    }
}

#[pymethods]
impl Group {
    #[new]
    fn new(store: &Store) -> Self {
        Self(Arc::clone(&store.0))
    }

    fn status<'py>(&self, py: Python<'py>) -> Result<Fields<'py>> {
        let group = self.group()?;
        let status = py.detach(|| group.status())?;
        Ok(fields!(py, status;
            id, node, leader, preferred_leader, term, voters, learners, down, is_receiving_snapshot,
            snapshot_failure, cluster_version, failure;
            addresses = by_node(&status.addresses),
            applied = status.applied.0,
            lag_bytes = by_node(&status.lag_bytes),
            impaired = by_node(&status.impaired),
            diverged = by_node(&status.diverged),
            wrong_clocks = by_node(&status.wrong_clocks),
            certificate_expiry = status.certificate_expiry.map(timestamp)
        ))
    }

    fn set_preferred_leader(&self, py: Python<'_>, id: Option<u64>) -> Result<()> {
        self.call(py, move |group| group.set_preferred_leader(id))
    }

    fn transfer_leadership(&self, py: Python<'_>, to: u64) -> Result<()> {
        self.call(py, move |group| group.transfer_leadership(to))
    }

    fn remove_node(&self, py: Python<'_>, id: u64, is_forced: bool) -> Result<()> {
        self.call(
            py,
            move |all| if is_forced { all.force_remove_node(id) } else { all.remove_node(id) },
        )
    }

    fn raise_cluster_version(&self, py: Python<'_>) -> Result<u32> {
        self.call(py, |group| group.raise_cluster_version())
    }

    fn set_mode(
        &self,
        py: Python<'_>,
        route: Option<&str>,
        commit: Option<&str>,
        min_in_sync: Option<u8>,
    ) -> Result<()> {
        let node = self.0.node()?;
        let change = ModeChange {
            database: None,
            route: parse(route)?,
            commit: parse(commit)?,
            min_in_sync,
        };
        self.0.call(py, move || node.set_mode(change))
    }

    /// Only plans the recovery unless the `lost` nodes are confirmed.
    fn recover<'py>(&self, py: Python<'py>, lost: Option<Vec<u64>>) -> Result<Fields<'py>> {
        let node = self.0.node()?;
        let recover = move || lost.map_or_else(|| node.plan_recovery(), |lost| node.recover(&lost));
        let plan = self.0.call(py, recover)?;
        Ok(fields!(py, plan; is_needed, silent_nodes, stores_without_copy))
    }
}
