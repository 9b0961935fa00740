//! Ends a node's current membership, either to recover the cluster or to leave it.

use std::path::PathBuf;
use std::sync::Arc;

use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::close::Close;
use landfall_proto::endpoint::tls::Identity;
use landfall_proto::trust::TrustView;
use landfall_proto::{Class, Refusal};
use landfall_store::state::Survivor;
use landfall_store::{State, consensus};

use super::Agent;
use crate::cluster::membership::enrolment::IdentityFiles;
use crate::codes;

impl Agent {
    /// Implements `cluster recover`: starts a new incarnation of the cluster whose only member is this node.
    ///
    /// Stops the membership, rewrites the stored state and restarts the membership. Returns the new incarnation's
    /// initial state. On failure, the node continues in the old incarnation.
    pub async fn begin_next_life(&self, survivor: Survivor) -> Result<Arc<State>, Refusal> {
        let inner = &self.inner;
        let _guard = inner.enrolment_lock.lock().await;
        let membership = inner.membership.send_replace(None).ok_or_else(|| {
            Refusal::new(Class::Refused, codes::NO_CLUSTER, format!("host {} is not part of a site", inner.config.node))
        })?;
        membership.stop().await;
        let (kv, enrolment) = (membership.store(), membership.enrolment.clone());
        drop(membership);
        for alpn in [Alpn::Control, Alpn::Data] {
            let links = inner.calls.endpoint(alpn).links();
            links.iter().for_each(|link| link.close(Close::Done, "this host's site is being recovered"));
        }
        let new_state = consensus::recover(Arc::clone(&kv), &survivor).await;
        // Reload the identity files, which may hold a renewed certificate. I/O errors must not abort the recovery: a
        // node left between two incarnations would create a second cluster.
        let mut enrolment = inner.identity_files.enrolment(&inner.config.node).ok().flatten().unwrap_or(enrolment);
        if let Ok(state) = &new_state {
            enrolment.line = state.trust.ca.line.clone();
            let saved = state.cluster.member_list().map_or(Ok(()), |list| inner.identity_files.save_members(&list));
            if let Err(refusal) = saved.and_then(|()| inner.identity_files.save_enrolment(&enrolment, &[])) {
                tracing::error!(%refusal, "failed to record the site's recovery in this host's data directory");
            }
        }
        self.start_membership_with_store(kv, enrolment, false).await?;
        new_state.map_err(|error| Refusal::new(Class::Failed, codes::CONSENSUS, error.to_string()).field("data_dir"))
    }

    /// Leaves the cluster locally: archives the node's membership data and generates a new key. The agent then waits
    /// for [`Agent::found`] or [`Agent::join`]. Returns the archive directory.
    pub async fn forget(&self) -> Result<PathBuf, Refusal> {
        let inner = &self.inner;
        let _guard = inner.enrolment_lock.lock().await;
        let membership = inner.membership.send_replace(None);
        let cluster = membership.as_ref().map_or(String::new(), |member| member.enrolment.found.cluster.to_string());
        if let Some(membership) = membership {
            membership.stop().await;
        }
        inner.trust.set(TrustView::default());
        let archive_name = format!("left-{cluster}-{}", inner.seams.outside.clock.wall().0);
        let archive_dir =
            IdentityFiles::archive_membership(&*inner.seams.storage, &inner.config.data_dir, &archive_name)?;
        let key = Arc::new(inner.identity_files.load_or_create_key(inner.seams.outside.random.as_ref())?);
        inner.key.store(Arc::clone(&key));
        for alpn in [Alpn::Control, Alpn::Data] {
            let endpoint = inner.calls.endpoint(alpn);
            endpoint.set_identity(Identity::stranger(Arc::clone(&key)))?;
            endpoint.links().iter().for_each(|link| link.close(Close::Done, "this host has left its site"));
        }
        Ok(archive_dir)
    }
}
