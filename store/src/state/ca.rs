//! CA rotation for this cluster, and acceptance of a peer's new CA if its previous CA has signed it.
//!
//! Both CAs are trusted during a rotation. It finishes once every member has a certificate from the new CA and every
//! peer has committed that CA. After [`ROTATION_MOST`], or on an operator's request, a majority of members suffices.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_proto::authority::ca_fingerprint;
use landfall_proto::certificate::LEAF_LIFE;
use landfall_proto::id::{Fingerprint, Fqdn, MemberId, Position, UnixMillis};
use landfall_proto::model::{Answer, CaLine, Outcome, Peer, Succession};
use landfall_proto::succession::{self, CHAIN_MAX, SUCCESSION_CERTIFICATE, Unfit};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use super::{Entry, State};
use crate::codes;

/// How long a rotation waits for members and peers. By then, any certificate that was not renewed has expired.
pub const ROTATION_MOST: Duration = LEAF_LIFE;

/// A CA rotation in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// The start time, by the leader's clock.
    pub begun_at: UnixMillis,
    /// Members with a certificate of the new CA.
    pub renewed: BTreeSet<MemberId>,
    /// Peers that have committed the new CA.
    pub followed: BTreeSet<Fqdn>,
}

/// The cluster's own CAs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaState {
    /// The chain of successive CAs.
    pub line: CaLine,
    /// The rotation that is under way.
    pub rotation: Option<Rotation>,
}

fn no_rotation_error() -> Refusal {
    Refusal::new(Class::Refused, codes::NO_ROTATION, "no rotation to this CA is in progress").field("ca").remedy(
        "run `landfall cluster status` to see the current CA, or `landfall cluster rotate-ca` to start a \
             rotation",
    )
}

fn rejected_ca_error(cap: &Fqdn, unfit: &Unfit) -> Refusal {
    Refusal::new(Class::Refused, codes::CA_NOT_FOLLOWED, format!("the CA that {cap} presents is not accepted: {unfit}"))
        .field("ca")
        .remedy(format!(
            "if {cap} was reinitialized, or rotated its CA more than {CHAIN_MAX} times since the last contact, \
             run `landfall peer remove {cap}` and `landfall peer invite` here, then `landfall peer accept CODE` \
             at that site"
        ))
}

fn check_sizes(line: &CaLine) -> Result<(), Refusal> {
    let largest = line.all().chain(line.after.iter().map(|step| step.warrant.as_slice())).map(<[u8]>::len).max();
    match largest {
        Some(1..=SUCCESSION_CERTIFICATE) if line.after.len() <= CHAIN_MAX => Ok(()),
        largest => {
            let value = format!("{} certificates, of {} bytes at most", 1 + line.after.len(), largest.unwrap_or(0));
            Err(Refusal::invalid("ca", &value, "a CA chain has 1 to 5 CAs, each a certificate in DER of at most 1 KiB"))
        }
    }
}

impl State {
    /// Starts a rotation to a new CA, which the current CA must have signed.
    pub(super) fn rotate_ca(&mut self, entry: Entry, step: &Succession) -> Answer {
        if let Some(refusal) = self.rotation_under_way() {
            return Err(refusal);
        }
        let cap = self.cap().cloned().ok_or_else(no_rotation_error)?;
        let line = &self.ca.line;
        let at =
            succession::verify(line.newest(), step, &cap, entry.wall).map_err(|why| rejected_ca_error(&cap, &why))?;
        if at.incarnation() != self.incarnation || at < line.changed {
            let why = Unfit::Stale { told: at, known: line.changed };
            return Err(rejected_ca_error(&cap, &why));
        }
        let mut line = line.clone();
        line.after.push(step.clone());
        if line.after.len() > CHAIN_MAX {
            line.first = line.after.remove(0).ca;
        }
        (line.rotating, line.changed) = (true, entry.position);
        check_sizes(&line)?;
        let peer_with_same_ca = self.peers.values().find(|peer| peer.line.all().any(|ca| ca == step.ca));
        if let Some(peer) = peer_with_same_ca {
            return Err(ca_in_use_error(&cap, peer));
        }
        let rotation = Rotation { begun_at: entry.wall, renewed: BTreeSet::new(), followed: BTreeSet::new() };
        self.ca = CaState { line, rotation: Some(rotation) };
        Ok(Outcome::Done)
    }

    fn require_rotation(&mut self, ca: &Fingerprint) -> Result<&mut Rotation, Refusal> {
        let newest = ca_fingerprint(self.ca.line.newest());
        self.ca.rotation.as_mut().filter(|_| newest == *ca).ok_or_else(no_rotation_error)
    }

    /// Records that `member` has a certificate from the new CA.
    pub(super) fn record_renewal(&mut self, member: MemberId, ca: &Fingerprint) -> Answer {
        self.require_member(member)?;
        self.require_rotation(ca)?.renewed.insert(member);
        Ok(Outcome::Done)
    }

    /// Records that peer `cap` has committed the new CA.
    pub(super) fn record_ca_accepted(&mut self, cap: &Fqdn, ca: &Fingerprint) -> Answer {
        self.require_peer(cap)?;
        self.require_rotation(ca)?.followed.insert(cap.clone());
        Ok(Outcome::Done)
    }

    /// Returns the members and peers that do not use the new CA yet, or `None` if no rotation is in progress.
    pub fn waits_for(&self) -> Option<(Vec<MemberId>, Vec<Fqdn>)> {
        let rotation = self.ca.rotation.as_ref()?;
        let members = self.members.keys().filter(|member| !rotation.renewed.contains(member)).copied().collect();
        let peers = self.peers.keys().filter(|cap| !rotation.followed.contains(cap)).cloned().collect();
        Some((members, peers))
    }

    /// Returns the names of the hosts, then the peers, that do not use the new CA yet.
    pub fn names_waited_for(&self) -> Vec<String> {
        let (members, peers) = self.waits_for().unwrap_or_default();
        let nodes = members.iter().filter_map(|id| self.members.get(id)).map(|member| member.node.to_string());
        nodes.chain(peers.iter().map(ToString::to_string)).collect()
    }

    /// Returns true if a rotation is in progress and peer `cap` has not committed the new CA.
    pub fn waits_for_peer(&self, cap: &Fqdn) -> bool {
        self.ca.rotation.as_ref().is_some_and(|rotation| !rotation.followed.contains(cap))
    }

    /// Returns the error for starting a second rotation, if one is in progress.
    pub fn rotation_under_way(&self) -> Option<Refusal> {
        self.ca.rotation.as_ref()?;
        let message = format!("a rotation to the CA {} is under way", ca_fingerprint(self.ca.line.newest()));
        Some(Refusal::new(Class::Refused, codes::ROTATION_UNDER_WAY, message).field("ca").remedy(
            "run `landfall cluster status` to see which hosts and sites are pending, or `landfall cluster \
             rotate-ca --finish` to finish without them",
        ))
    }

    /// Finishes the rotation, after which only the new CA is trusted. With `give_up`, a majority of members suffices.
    pub(super) fn retire_ca(&mut self, entry: Entry, ca: &Fingerprint, give_up: bool) -> Answer {
        let begun_at = self.require_rotation(ca)?.begun_at;
        let (members, peers) = self.waits_for().ok_or_else(no_rotation_error)?;
        if 2 * members.len() >= self.members.len() {
            let message =
                "the CA rotation cannot finish until a majority of the hosts have a certificate from the new CA";
            return Err(Refusal::new(Class::Refused, codes::TOO_FEW_RENEWED, message).field("ca").remedy(
                "start the agents on the remaining hosts, which would otherwise be locked out; run `landfall \
                 cluster status` to list them",
            ));
        }
        let timed_out =
            entry.wall.0 >= begun_at.0.saturating_add(u64::try_from(ROTATION_MOST.as_millis()).unwrap_or(u64::MAX));
        let is_complete = members.is_empty() && peers.is_empty();
        if !(is_complete || timed_out || give_up) {
            let message =
                format!("these hosts or sites do not use the new CA yet: {}", self.names_waited_for().join(", "));
            return Err(Refusal::new(Class::Refused, codes::NOT_FOLLOWED, message).field("ca").remedy(
                "start their agents, or run `landfall cluster rotate-ca --finish` to finish without them; \
                 skipped hosts must then rejoin with a token, and paired sites update once they are reachable",
            ));
        }
        self.ca.rotation = None;
        (self.ca.line.rotating, self.ca.line.changed) = (false, entry.position);
        Ok(Outcome::Done)
    }

    /// Updates the CA chain of peer `cap`. The new chain must descend from the pinned CA.
    pub(super) fn update_peer_ca(&mut self, entry: Entry, cap: &Fqdn, line: &CaLine) -> Answer {
        let peer = self.require_peer(cap)?;
        // Several of the peer's hosts may report the same chain.
        if peer.line == *line {
            return Ok(Outcome::Done);
        }
        check_sizes(line)?;
        succession::check(&peer.line, line, cap, entry.wall).map_err(|why| rejected_ca_error(cap, &why))?;
        self.check_ca_unused(cap, line)?;
        if let Some(peer) = self.peers.edit(cap) {
            peer.line = line.clone();
        }
        Ok(Outcome::Done)
    }

    /// Fails if a CA in the chain of `cap` belongs to this site or to another peer.
    pub(super) fn check_ca_unused(&self, cap: &Fqdn, line: &CaLine) -> Result<(), Refusal> {
        let shares_ca =
            |peer: &&Peer| peer.list.cap != *cap && peer.line.all().any(|known_ca| line.all().any(|ca| ca == known_ca));
        match self.peers.values().find(shares_ca) {
            Some(other) => Err(ca_in_use_error(cap, other)),
            None if self.ca.line.all().any(|known_ca| line.all().any(|ca| ca == known_ca)) => Err(Refusal::new(
                Class::Refused,
                codes::SAME_CLUSTER,
                format!("{cap} presented one of this site's own CA certificates"),
            )
            .field("ca")
            .remedy("check that the address belongs to the other site, not to a host of this one")),
            None => Ok(()),
        }
    }

    /// Returns the CA chain to store when pairing with `peer`. A known peer's chain must still descend from its pinned
    /// CA: a pairing code authorizes the pairing, not a change of CA.
    pub(super) fn ca_chain_for_pairing(&self, entry: Entry, peer: &Peer) -> Result<CaLine, Refusal> {
        let (cap, line) = (&peer.list.cap, &peer.line);
        check_sizes(line)?;
        self.check_ca_unused(cap, line)?;
        let Some(stored_peer) = self.peers.get(cap) else {
            let steps = line.all().zip(&line.after);
            let results = steps.map(|(before, step)| succession::verify(before, step, cap, entry.wall));
            results.collect::<Result<Vec<Position>, Unfit>>().map_err(|why| rejected_ca_error(cap, &why))?;
            return Ok(line.clone());
        };
        if line.changed <= stored_peer.line.changed {
            return Ok(stored_peer.line.clone());
        }
        succession::check(&stored_peer.line, line, cap, entry.wall).map_err(|why| rejected_ca_error(cap, &why))?;
        Ok(line.clone())
    }

    /// Continues a rotation after `cluster recover` if `survivor` has renewed its certificate. Otherwise rolls it back,
    /// because `survivor` may not have the new CA's key.
    pub(super) fn recover_ca(&mut self, now: Position, survivor: MemberId) {
        self.ca.line.changed = now;
        let Some(rotation) = &mut self.ca.rotation else { return };
        if rotation.renewed.contains(&survivor) {
            rotation.renewed = BTreeSet::from([survivor]);
        } else {
            self.ca.rotation = None;
            self.ca.line.after.pop();
            self.ca.line.rotating = false;
        }
    }
}

pub(super) fn ca_in_use_error(cap: &Fqdn, other: &Peer) -> Refusal {
    let message = format!("the CA of {cap} is already registered for the paired site {}", other.list.cap);
    Refusal::new(Class::Refused, codes::CA_IN_USE, message)
        .field("ca")
        .remedy(format!("if that site has a new name, run `landfall peer remove {}` first", other.list.cap))
}
