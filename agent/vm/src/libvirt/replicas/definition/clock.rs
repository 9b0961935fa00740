//! Preserves the original time zone for guests whose clock uses the host's local time, as Windows guests do.

use landfall_proto::refusal::quoted;

use super::Derivation;
use super::tree::Element;
use crate::codes;

/// The file in the `machine` disk that holds the time zone name.
pub(in crate::libvirt) const TIME_ZONE_FILE: &str = "time-zone";

/// Returns the time zone that the clock of the local `domain` follows, if any.
pub(in crate::libvirt) fn guest_time_zone(domain: &Element, host_zone: Option<String>) -> Option<String> {
    match domain.of_child("clock", "offset")? {
        "timezone" => domain.of_child("clock", "timezone").map(str::to_owned),
        "localtime" => host_zone,
        _ => None,
    }
}

/// Validates a time zone name, which comes from another site and becomes part of a path.
fn is_valid_zone(name: &str) -> bool {
    let is_part = |part: &str| {
        !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_+-".contains(&byte))
    };
    name.len() <= 64 && name.split('/').all(is_part)
}

impl Derivation<'_> {
    pub(super) fn adapt_clock(&mut self, domain: &mut Element) {
        let is_local = |clock: &&mut Element| clock.is("offset", &["localtime"]) || clock.is("basis", &["localtime"]);
        let Some(clock) = domain.child_mut("clock").filter(is_local).filter(|_| self.terms.retired.is_none()) else {
            return;
        };
        let home_zone = self
            .machine
            .files
            .get(TIME_ZONE_FILE)
            .and_then(|name| str::from_utf8(name).ok())
            .filter(|name| is_valid_zone(name));
        if home_zone.is_some() && home_zone == self.host.time_zone.as_deref() {
            return;
        }
        let is_installed = |zone: &&str| (self.file_size)(&format!("/usr/share/zoneinfo/{zone}")).is_some();
        if let Some(zone) = home_zone.filter(is_installed) {
            clock.set("offset", "timezone");
            clock.set("timezone", zone);
            let message = format!("the VM's clock keeps the time zone {} of its original site", quoted(zone));
            return self.add_note(
                codes::CLOCK_ZONE,
                message,
                "no action is needed: the guest's clock shows the same time as before",
            );
        }
        let message = "the VM's clock uses the host's local time, so it will be wrong if the two sites are in different \
             time zones";
        let remedy = "upgrade Landfall at the primary site and install `tzdata` on this host, or set <clock \
             offset='utc'/> in the VM's definition";
        self.add_note(codes::CLOCK_ZONE, message.to_owned(), remedy);
    }
}
