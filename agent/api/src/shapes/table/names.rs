//! Re-exports the types that the rows of the table refer to.

pub(crate) use landfall_proto::Refusal;
pub(crate) use landfall_proto::id::{Fqdn, NodeName, PrimaryPattern, Revision};
pub(crate) use landfall_vm::attach::status::{VmServiceApplied, VmServiceStatus};

pub(crate) use crate::shapes::adoption::*;
pub(crate) use crate::shapes::authorization::*;
pub(crate) use crate::shapes::branch::*;
pub(crate) use crate::shapes::broker::*;
pub(crate) use crate::shapes::ca::*;
pub(crate) use crate::shapes::cluster::*;
pub(crate) use crate::shapes::connection::*;
pub(crate) use crate::shapes::consent::*;
pub(crate) use crate::shapes::delivery::*;
pub(crate) use crate::shapes::disabled::*;
pub(crate) use crate::shapes::disks::*;
pub(crate) use crate::shapes::doctor::*;
pub(crate) use crate::shapes::estimate::*;
pub(crate) use crate::shapes::event::*;
pub(crate) use crate::shapes::failover::*;
#[cfg_attr(not(feature = "schema"), allow(unused_imports, reason = "only the schema names a response"))]
pub(crate) use crate::shapes::hops::*;
pub(crate) use crate::shapes::network::*;
pub(crate) use crate::shapes::node::*;
pub(crate) use crate::shapes::notice::*;
pub(crate) use crate::shapes::pause::*;
pub(crate) use crate::shapes::peer::*;
pub(crate) use crate::shapes::point::*;
pub(crate) use crate::shapes::rebuild::*;
pub(crate) use crate::shapes::recovery::*;
pub(crate) use crate::shapes::resolution::*;
pub(crate) use crate::shapes::restart::*;
pub(crate) use crate::shapes::retention::*;
pub(crate) use crate::shapes::rewind::*;
pub(crate) use crate::shapes::run::*;
pub(crate) use crate::shapes::seed::*;
pub(crate) use crate::shapes::settings::*;
pub(crate) use crate::shapes::site::*;
pub(crate) use crate::shapes::storage::*;
pub(crate) use crate::shapes::storage_import::*;
pub(crate) use crate::shapes::storage_move::*;
pub(crate) use crate::shapes::third_site::*;
pub(crate) use crate::shapes::token::*;
#[cfg_attr(not(feature = "schema"), allow(unused_imports, reason = "only the schema names a response"))]
pub(crate) use crate::shapes::unusual_change::*;
pub(crate) use crate::shapes::vm::*;
pub(crate) use crate::shapes::vm_set::*;
#[cfg_attr(not(feature = "schema"), allow(unused_imports, reason = "only the schema names a response"))]
pub(crate) use crate::shapes::vm_summary::*;
pub(crate) use crate::shapes::{Caller, Stream, WaitSeconds};
