//! Re-exports the types that the rows of the table refer to.

pub(crate) use landfall_proto::Refusal;
pub(crate) use landfall_proto::id::{Fqdn, NodeName, PrimaryPattern, Revision};
pub(crate) use landfall_vm::attach::status::{VmServiceApplied, VmServiceStatus};

pub(crate) use crate::shapes::authorization::*;
pub(crate) use crate::shapes::cluster::*;
pub(crate) use crate::shapes::doctor::*;
pub(crate) use crate::shapes::event::*;
pub(crate) use crate::shapes::failover::*;
pub(crate) use crate::shapes::network::*;
pub(crate) use crate::shapes::node::*;
pub(crate) use crate::shapes::notice::*;
pub(crate) use crate::shapes::peer::*;
pub(crate) use crate::shapes::point::*;
pub(crate) use crate::shapes::run::*;
pub(crate) use crate::shapes::settings::*;
pub(crate) use crate::shapes::site::*;
pub(crate) use crate::shapes::storage::*;
pub(crate) use crate::shapes::third_site::*;
pub(crate) use crate::shapes::vm::*;
pub(crate) use crate::shapes::{Caller, Stream, WaitSeconds};
