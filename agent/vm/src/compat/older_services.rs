//! Detects a VM service of version 0.5.0 or older by the routes that it lacks. Such a service keeps running after the
//! agent is upgraded.

use landfall_proto::{Class, Refusal};

use crate::codes;

/// Returns true if the service lacks the requested route.
pub(crate) fn is_missing_route(refusal: &Refusal) -> bool {
    refusal.class == Class::NotFound && refusal.field.as_deref() == Some("route")
}

/// Replaces a missing-route error with advice to restart the service, for calls that have no fallback.
pub(crate) fn explain_missing_route(refusal: Refusal) -> Refusal {
    if !is_missing_route(&refusal) {
        return refusal;
    }
    Refusal::new(
        Class::Refused,
        codes::OLDER_VERSION,
        "the VM service on this host is still running an older version of Landfall",
    )
    .remedy("run `systemctl restart landfall-vms`; running VMs are not affected")
}
