//! Implements `cluster recover`: restarts a cluster that has permanently lost its majority from one surviving node.
//!
//! The recovered cluster is a new *incarnation*. It keeps all of this node's entries, even those not known to be
//! committed. Its log positions sort after all earlier ones, so messages from old members are recognized as stale. It
//! is written as one atomic snapshot, whose last log ID is beyond the log and so supersedes the stored snapshot. A
//! crash leaves either the old or the new incarnation intact.
//!
//! A lost commit may have handed a VM over, so the cluster then asks its peer which site may run each VM. Until the
//! peer answers, running VMs continue and no VM is started.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use landfall_proto::id::MemberId;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::{EmptyNode, RaftLogReader, RaftSnapshotBuilder};

use super::OpenError;
use super::log_store::LogStore;
use super::state_machine::Machine;
use super::tail::Tail;
use super::types::{LogId, StorageError};
use crate::kv::Kv;
use crate::state::{State, Survivor};

fn map_store_error<T>(result: Result<T, StorageError>) -> Result<T, OpenError> {
    result.map_err(|error| OpenError::Store(error.to_string()))
}

/// Applies every local log entry, committed or not, and returns the state machine and the log.
#[expect(clippy::result_large_err, reason = "openraft defines the error")]
async fn replay_log(kv: Arc<dyn Kv>, me: MemberId) -> Result<(Machine, LogStore), StorageError> {
    let tail = Arc::<Tail>::default();
    let mut machine = Machine::open(kv.clone(), tail.clone())?;
    let mut log = LogStore::new(kv, me, tail);
    let entries = log.try_get_log_entries(machine.next_index()..).await?;
    machine.apply(entries).await?;
    Ok((machine, log))
}

/// Returns the state from which a recovery on node `me` would start. Read-only, so consensus may be running.
pub async fn foresee(kv: Arc<dyn Kv>, me: MemberId) -> Result<Arc<State>, OpenError> {
    let (machine, _) = map_store_error(replay_log(kv, me).await)?;
    let state = machine.watch().borrow().clone();
    Ok(state)
}

/// Rewrites the store so that `survivor` is the only member of the cluster's next incarnation, and returns the new
/// state. Consensus must be stopped. If the recovery is refused, nothing has changed.
pub async fn recover(kv: Arc<dyn Kv>, survivor: &Survivor) -> Result<Arc<State>, OpenError> {
    let (mut machine, mut log) = map_store_error(replay_log(kv, survivor.member).await)?;
    let Some(last) = map_store_error(machine.applied_state().await)?.0 else {
        return Err(OpenError::Store(
            "there is no log or saved state on this host to recover the site from".to_owned(),
        ));
    };
    let first = LogId { index: last.index + 1, ..last };
    let voters = vec![BTreeSet::from([survivor.member.number()])];
    let nodes = BTreeMap::from([(survivor.member.number(), EmptyNode::default())]);
    let state = machine
        .rewrite(first, openraft::Membership::new(voters, nodes), |state| {
            state.begin_next_incarnation(first.index, survivor)
        })
        .map_err(|refusal| OpenError::Store(refusal.message))?;
    map_store_error(machine.get_snapshot_builder().await.build_snapshot().await)?;
    map_store_error(log.purge(first).await)?;
    Ok(state)
}
