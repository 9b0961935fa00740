//! Connects a host that has just booted to its replica sites, before its hypervisor and its agent start.
//!
//! The agent itself waits for the network, the clock and remote storage. That can take longer than libvirt may be
//! delayed, and may depend on a VM.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::tls::Identity;
use landfall_proto::trust::{self, Trust};
use landfall_vm::config::NodeFile;
use tokio::time::{Instant, sleep};

use crate::cluster::membership::enrolment::{IdentityFiles, STORE_FOLDER};
use crate::cluster::membership::trust_view::restore_trust;
use crate::decide::cluster::renewal;
use crate::failover::hosts::boot::{Bar, BootCheck, RETRY_PAUSE};
use crate::seams::Seams;

/// How long the replica sites may take to answer. `landfall-boot.service` ends the process a little later.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(25);

/// Calls `bar` for each VM of this host's site that another site has taken. The host's agent must not be running.
///
/// A site that does not answer in time is no error: its VMs start, because one of them may be the router.
pub async fn ask_before_autostart(file: &NodeFile, seams: &Seams, bar: Bar<'_>) -> Result<(), Refusal> {
    let (config, outside, deadline) = (&file.config, &seams.outside, Instant::now() + ANSWER_TIMEOUT);
    let folder = config.data_dir.join(STORE_FOLDER);
    if !seams.storage.has_store(&folder) {
        return Ok(());
    }
    let files = IdentityFiles::new(seams.storage.files(&config.data_dir)?);
    let Some(mut enrolment) = files.enrolment(&config.node)? else { return Ok(()) };
    let trust = Trust::default();
    let (_, state) = restore_trust(&trust, &files, &enrolment, &seams.storage.store(&folder, &config.node)?).await?;
    if state.vms.primaries.is_empty() {
        return Ok(());
    }

    let (key, cas) = (Arc::new(files.load_or_create_key(outside.random.as_ref())?), &enrolment.line);
    let expiry = trust::expires_at(&enrolment.certificate, cas.newest()).unwrap_or_default();
    // The clock has not been set yet, and may be far behind after a power cut.
    trust.not_before(renewal::time_lower_bound(state.peers.values().map(|peer| peer.confirmed_at).max(), expiry));
    if renewal::is_due(trust.time(outside.clock.wall()), expiry)
        && let Some(authority) = files.authority(cas.newest())?
    {
        // An outage can outlast the certificate.
        let (fqdn, clock) = (&enrolment.fqdn, trust.clock(Arc::clone(&outside.clock)));
        enrolment.certificate =
            authority.issue(fqdn, enrolment.member, key.public_key(), outside.random.as_ref(), &clock)?;
    }
    let identity = Identity::member(key, &enrolment.certificate, &cas.first)?.following(cas);

    // The host may not have its address yet.
    let calls = loop {
        match super::bind(outside, config, file.tcp_listen, &trust, &identity) {
            Err(_) if Instant::now() + RETRY_PAUSE < deadline => sleep(RETRY_PAUSE).await,
            calls => break calls?,
        }
    };
    BootCheck { calls: calls.clone(), state: &state, data_dir: &config.data_dir, bar }.bar_taken_vms(deadline).await;
    tokio::join!(calls.endpoint(Alpn::Control).shut_down(), calls.endpoint(Alpn::Data).shut_down());
    Ok(())
}
