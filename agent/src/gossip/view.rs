//! What gossip sees of the members.

use std::collections::BTreeMap;

use landfall_proto::id::MemberId;
use landfall_proto::seam::Time;
use landfall_store::State;

use super::facts::Facts;
use crate::decide::cluster::levels::Program;

/// What one member looks like from here.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Seen {
    /// Whether its heartbeats arrive.
    pub live: bool,
    /// When its last message arrived, if it is silent now: that is before heartbeats are missed.
    pub silent_since: Option<Time>,
    /// Whether its agent has announced that it stops, which heartbeats show some three seconds later.
    pub stops: bool,
    /// What it last said of itself.
    pub facts: Option<Facts>,
}

/// All members from which a message ever arrived, by id.
pub type View = BTreeMap<MemberId, Seen>;

/// What each member says of its program; those that have said nothing yet are left out.
pub fn programs(state: &State, view: &View) -> Vec<Program> {
    let program = |(id, seen): (&MemberId, &Seen)| {
        let (member, facts) = (state.members.get(id)?, seen.facts.as_ref()?);
        Some(Program { node: member.node.clone(), version: facts.version.clone(), level: facts.level })
    };
    view.iter().filter_map(program).collect()
}
