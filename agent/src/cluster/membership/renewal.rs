//! Renews this node's certificate before it expires, without dropping connections.
//!
//! A node that has the CA key issues its own certificate; a witness asks such a node. Only new connections use the new
//! certificate. During a CA rotation, each node immediately gets a certificate from the new CA and commits that fact. A
//! certificate that expired while the node was off is also replaced: see [`rejoin`].

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::authority::{Authority, ca_fingerprint};
use landfall_proto::certificate;
use landfall_proto::endpoint::tls::Identity;
use landfall_proto::id::{Fqdn, MemberId, UnixMillis};
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::message::join::Welcome;
use landfall_proto::model::{CaLine, Command, Member};
use landfall_proto::{Class, Refusal, trust};
use tokio::time::sleep;

use crate::cluster::membership::enrolment::{Enrolment, IdentityFiles};
use crate::cluster::membership::{rejoin, rotation};
use crate::cluster::owner;
use crate::codes;
use crate::decide::cluster::renewal;
use crate::node::Node;
use crate::node::network::answers::unexpected_response_error;
use crate::node::network::rpc;
use crate::node::network::targets::{control_target, issuers};
use landfall_api::events::Happening;

/// How often a node checks its certificate and retries a failed renewal.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The retry delay while a CA rotation is waiting for this node to renew its certificate and confirm that.
const ROTATION_RETRY: Duration = Duration::from_secs(1);

/// The retry delay once the certificate has expired. Short, because no node accepts this node's connections meanwhile.
const EXPIRED_RETRY: Duration = Duration::from_secs(2);

/// The uptime after which a node without a leader checks whether its CA was retired. Longer than an election.
const LEADER_WAIT: Duration = Duration::from_secs(30);

/// The uptime after which the clock is assumed to have been set. Allows for a router that boots with its site.
const CLOCK_WAIT: Duration = Duration::from_secs(300);

/// The maximum random delay before a node requests a certificate from a new CA.
const ROTATION_JITTER_MS: u128 = 500;

/// How long one agent may take to issue a certificate.
const ISSUE_DEADLINE: Duration = Duration::from_secs(5);

/// Renews this node's certificate whenever renewal is due, until the task is dropped.
pub async fn run(node: Node, identity_files: IdentityFiles) {
    let mut interval = node.interval(CHECK_INTERVAL);
    let mut states = node.consensus.watch_state();
    let (mut is_failing, mut rotation_done) = (false, true);
    loop {
        let last_ca_change = node.stored_ca_line.load().changed;
        let ca_changed = async { states.wait_for(|state| state.trust.ca.line.changed > last_ca_change).await.is_ok() };
        tokio::select! {
            _ = interval.tick() => {}
            // This branch never completes once consensus has stopped.
            true = ca_changed => sleep(rotation_jitter(&node)).await,
            () = sleep(ROTATION_RETRY), if !rotation_done => {}
            () = sleep(EXPIRED_RETRY), if has_expired(&node) => {}
        }
        if node.started_at.elapsed() >= CLOCK_WAIT {
            set_clock_floor(&node);
        }
        let cas = node.state().trust.ca.line.clone();
        if let Err(refusal) = save_ca_succession(&node, &identity_files, &cas) {
            tracing::warn!(%refusal, "the list of CAs could not be saved");
        }
        if is_renewal_due(&node) {
            match renew(&node, &identity_files).await {
                Ok(expiry) => {
                    is_failing = false;
                    let message = "this host's certificate was renewed; open connections continue".to_owned();
                    let event = Happening::info("certificate_renewed", message).with("good_until_ms", &expiry.0);
                    node.events.record(event.node(&node.name));
                }
                Err(refusal) if is_failing => tracing::debug!(%refusal, "certificate renewal failed again"),
                Err(refusal) => {
                    is_failing = true;
                    let message =
                        format!("failed to renew this host's certificate (Landfall keeps retrying): {refusal}");
                    node.events.record(Happening::warning("certificate_not_renewed", message).node(&node.name));
                }
            }
        } else if let Err(refusal) = renew_if_ca_retired(&node, &identity_files).await {
            tracing::debug!(%refusal, "could not check with any host whether this host's CA was retired");
        }
        rotation_done = confirm_rotation(&node, &identity_files).await;
    }
}

/// Gets a certificate of the current CA if this node's CA was retired while it was off. Its old certificate looks valid
/// here, but no other node accepts it.
async fn renew_if_ca_retired(node: &Node, identity_files: &IdentityFiles) -> Result<(), Refusal> {
    if node.started_at.elapsed() < LEADER_WAIT || owner::has_leader(node) {
        return Ok(());
    }
    let welcome = rejoin::request_welcome(node).await?;
    match welcome.line.changed > node.ca_line().changed {
        true => rejoin::apply_welcome(node, identity_files, welcome),
        false => Ok(()),
    }
}

fn rotation_jitter(node: &Node) -> Duration {
    let pause = node.outside.random.u128().checked_rem(ROTATION_JITTER_MS).unwrap_or_default();
    Duration::from_millis(u64::try_from(pause).unwrap_or_default())
}

/// Returns true if the certificate is past half of its lifetime or was not issued by the newest CA.
fn is_renewal_due(node: &Node) -> bool {
    let now = node.trust.time(node.outside.clock.wall());
    let expiry = own_certificate(node).and_then(|certificate| trust::expires_at(&certificate, node.ca_line().newest()));
    expiry.is_none_or(|expiry| renewal::is_due(now, expiry))
}

/// Returns the certificate that this node presents in TLS handshakes.
fn own_certificate(node: &Node) -> Option<Vec<u8>> {
    node.calls.endpoint(Alpn::Control).identity().certificate().map(<[u8]>::to_vec)
}

/// Saves a newer succession of CAs to the identity files, and adds it to this node's TLS identity. Promotes the next CA
/// key once the old CA is retired.
fn save_ca_succession(node: &Node, identity_files: &IdentityFiles, cas: &CaLine) -> Result<(), Refusal> {
    let Some(enrolment) = identity_files.enrolment(&node.name)? else { return Ok(()) };
    if cas.changed <= enrolment.line.changed {
        return Ok(());
    }
    identity_files.promote_next_ca_key(cas.present())?;
    identity_files.save_enrolment(&Enrolment { line: cas.clone(), ..enrolment.clone() }, &[])?;
    node.set_ca_line(cas.clone());
    let identity = node.calls.endpoint(Alpn::Control).identity();
    set_tls_identity(node, &identity.as_ref().clone().following(cas))
}

fn set_tls_identity(node: &Node, identity: &Identity) -> Result<(), Refusal> {
    [Alpn::Control, Alpn::Data]
        .into_iter()
        .try_for_each(|alpn| node.calls.endpoint(alpn).set_identity(identity.clone()))
}

/// Commits that this node has a certificate from the new CA and, unless it is a witness, the CA's key. Returns true if
/// this node has nothing left to do for the rotation.
async fn confirm_rotation(node: &Node, identity_files: &IdentityFiles) -> bool {
    let state = node.state();
    // A node that has just joined may know of a rotation before it has applied the log entry.
    let Some(rotation) = &state.trust.ca.rotation else { return !node.ca_line().rotating };
    if rotation.renewed.contains(&node.me) {
        return true;
    }
    let newest = state.trust.ca.line.newest();
    let has_new_certificate =
        own_certificate(node).is_some_and(|certificate| trust::expires_at(&certificate, newest).is_some());
    let has_key = node.config.witness || identity_files.authority(newest).is_ok_and(|authority| authority.is_some());
    if !has_new_certificate || !has_key {
        return false;
    }
    let command = Command::Renewed { member: node.me, ca: ca_fingerprint(newest) };
    match node.proposer.commit(command).await {
        Ok(_) => true,
        Err(refusal) => {
            tracing::debug!(%refusal, "the new certificate is not committed yet");
            false
        }
    }
}

/// Returns the expiry of this node's certificate, or `None` if no trusted CA issued it.
pub fn certificate_expiry(node: &Node) -> Option<UnixMillis> {
    own_certificate(node)
        .and_then(|certificate| node.ca_line().trusted().iter().find_map(|ca| trust::expires_at(&certificate, ca)))
}

/// Returns true if this node's certificate has expired or its CA is retired.
pub fn has_expired(node: &Node) -> bool {
    let now = node.trust.time(node.outside.clock.wall());
    certificate_expiry(node).is_none_or(|expiry| renewal::is_expired(now, expiry))
}

/// Sets a lower bound for the time used in certificate checks if the system clock is behind, and otherwise removes it.
pub fn set_clock_floor(node: &Node) {
    if let Some(expiry) = certificate_expiry(node) {
        let floor = renewal::time_lower_bound(node.consensus.last_time(), expiry);
        let applies =
            renewal::overrides_clock(floor, node.outside.clock.wall(), node.started_at.elapsed() < CLOCK_WAIT);
        node.trust.not_before(if applies { floor } else { UnixMillis(0) });
    }
}

async fn renew(node: &Node, identity_files: &IdentityFiles) -> Result<UnixMillis, Refusal> {
    let identity = node.calls.endpoint(Alpn::Control).identity();
    let public_key = identity.key().public_key().to_vec();
    let cas = node.ca_line();
    let mut authority = identity_files.authority(cas.newest())?;
    let now = node.trust.time(node.outside.clock.wall());
    let is_postdated = certificate_expiry(node).is_some_and(|expiry| renewal::is_postdated(now, expiry));
    if authority.is_none() && (has_expired(node) || is_postdated) {
        rejoin::apply_welcome(node, identity_files, rejoin::request_welcome(node).await?)?;
        return certificate_expiry(node).ok_or_else(|| unexpected_response_error("the issuer"));
    }
    if authority.is_none() && !node.config.witness {
        authority = rotation::fetch_ca_key(node, identity_files).await?;
    }
    let certificate = match (authority, identity.leaf()) {
        (Some(authority), Some(leaf)) => issue_certificate(node, &authority, &leaf.fqdn, node.me, &public_key)?,
        _ => request_certificate(node, &public_key).await?,
    };
    install_certificate(node, identity_files, &cas, certificate)
}

/// Saves `certificate`, uses it for new connections, and returns its expiry. Fails if the certificate is for another
/// member or was not issued by the newest CA in `cas`.
fn install_certificate(
    node: &Node,
    identity_files: &IdentityFiles,
    cas: &CaLine,
    certificate: Vec<u8>,
) -> Result<UnixMillis, Refusal> {
    let invalid_error =
        |why: &str| Refusal::new(Class::Failed, codes::BAD_CERTIFICATE, format!("the new certificate {why}"));
    let old_identity = node.calls.endpoint(Alpn::Control).identity();
    let identity = Identity::member(Arc::clone(old_identity.key()), &certificate, &cas.first)?.following(cas);
    if identity.leaf() != old_identity.leaf() {
        return Err(invalid_error("names a different host than the old one"));
    }
    let expiry = trust::expires_at(&certificate, cas.newest());
    let expiry = expiry.ok_or_else(|| invalid_error("is not signed by this site's newest CA"))?;
    let enrolment = identity_files
        .enrolment(&node.name)?
        .ok_or_else(|| invalid_error("is for a host that is no longer a member"))?;
    identity_files.save_enrolment(&Enrolment { certificate, line: cas.clone(), ..enrolment }, &[])?;
    set_tls_identity(node, &identity)?;
    Ok(expiry)
}

/// Installs the certificate, CAs and CA keys from `welcome` on a member that is rejoining.
pub fn install_credentials(node: &Node, identity_files: &IdentityFiles, welcome: Welcome) -> Result<(), Refusal> {
    let Welcome { certificate, line: cas, ca_keys, .. } = welcome;
    identity_files.save_ca_keys(&ca_keys)?;
    install_certificate(node, identity_files, &cas, certificate)?;
    node.set_ca_line(cas);
    Ok(())
}

/// Issues a DER certificate, dated by the clock that this node uses to validate certificates.
pub fn issue_certificate(
    node: &Node,
    authority: &Authority,
    fqdn: &Fqdn,
    member: MemberId,
    public_key: &[u8],
) -> Result<Vec<u8>, Refusal> {
    let clock = node.trust.clock(Arc::clone(&node.outside.clock));
    authority.issue(fqdn, member, public_key, node.outside.random.as_ref(), &clock)
}

pub(super) fn no_issuer_error() -> Refusal {
    Refusal::new(Class::Unreachable, codes::NOBODY_ISSUES, "no host that can issue certificates is reachable").remedy(
        "start a host that is not a witness (see `landfall node list`); Landfall then requests the \
         certificate again automatically",
    )
}

/// Requests a certificate from each member that may have the CA key, until one succeeds.
async fn request_certificate(node: &Node, public_key: &[u8]) -> Result<Vec<u8>, Refusal> {
    let state = node.state();
    let mut last_error = no_issuer_error();
    for member in issuers(&state, node.me) {
        let Some(target) = control_target(&state, member.id) else { continue };
        match rpc::renew(public_key.to_vec()).ask(&node.calls, &target, ISSUE_DEADLINE).await {
            // A member that has not learned of the new CA yet still signs with the old CA.
            Ok(Ok(certificate)) if trust::expires_at(&certificate, node.ca_line().newest()).is_some() => {
                return Ok(certificate);
            }
            Ok(Ok(_)) => {
                last_error.message = format!("{} has not received the site's new CA certificate yet", member.node);
            }
            Ok(Err(refusal)) => last_error = refusal,
            Err(error) => last_error.message = format!("{}: {error}", member.node),
        }
    }
    Err(last_error)
}

/// Issues a new certificate for `member`, which has authenticated with its current certificate.
pub fn handle_request(
    node: &Node,
    identity_files: &IdentityFiles,
    member: &Member,
    public_key: &[u8],
) -> ControlAnswer {
    let try_issue = || {
        if certificate::fingerprint(public_key) != member.key {
            return Err(Refusal::new(
                Class::Refused,
                codes::OTHER_KEY,
                "the key in the certificate request differs from the key that the host joined with",
            )
            .field("public_key"));
        }
        let authority = identity_files.authority(node.state().trust.ca.line.newest())?;
        let authority = authority
            .ok_or_else(|| Refusal::new(Class::Refused, codes::NO_AUTHORITY, "this host does not have the CA's key"))?;
        issue_certificate(node, &authority, &member.fqdn, member.id, public_key)
    };
    try_issue().map_or_else(ControlAnswer::Refused, ControlAnswer::Renewed)
}
