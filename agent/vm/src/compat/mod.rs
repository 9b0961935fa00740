//! Code that only older versions or the released API need. Public items are re-exported at their released paths.
//!
//! The `libvirt` service has a `compat` module of its own, because shared code must not depend on a service.

pub(crate) mod older_agents;
pub(crate) mod older_services;
pub(crate) mod released_api;
