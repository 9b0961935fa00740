//! Preserves the original time zone for guests whose clock uses the host's local time, as Windows guests do.

use landfall_proto::refusal::quoted;

use super::Deriving;
use super::tree::Element;
use crate::codes;

/// The file in the `machine` disk that holds the time zone name.
pub(in crate::libvirt) const TIME_ZONE: &str = "time-zone";

/// Returns the time zone that the clock of the local `domain` follows, if any.
pub(in crate::libvirt) fn zone_of(domain: &Element, of_host: Option<String>) -> Option<String> {
    match domain.of_child("clock", "offset")? {
        "timezone" => domain.of_child("clock", "timezone").map(str::to_owned),
        "localtime" => of_host,
        _ => None,
    }
}

/// Validates a time zone name, which comes from another site and becomes part of a path.
fn is_zone(name: &str) -> bool {
    let is_part = |part: &str| {
        !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_+-".contains(&byte))
    };
    name.len() <= 64 && name.split('/').all(is_part)
}

impl Deriving<'_> {
    pub(super) fn clock(&mut self, domain: &mut Element) {
        let is_local = |clock: &&mut Element| clock.is("offset", &["localtime"]) || clock.is("basis", &["localtime"]);
        let Some(clock) = domain.child_mut("clock").filter(is_local).filter(|_| self.terms.retired.is_none()) else {
            return;
        };
        let home =
            self.machine.files.get(TIME_ZONE).and_then(|name| str::from_utf8(name).ok()).filter(|name| is_zone(name));
        if home.is_some() && home == self.host.time_zone.as_deref() {
            return;
        }
        let is_known = |zone: &&str| (self.size)(&format!("/usr/share/zoneinfo/{zone}")).is_some();
        if let Some(zone) = home.filter(is_known) {
            clock.set("offset", "timezone");
            clock.set("timezone", zone);
            let message = format!("the VM's clock keeps the time zone {} of its original site", quoted(zone));
            return self.note(
                codes::CLOCK_ZONE,
                message,
                "no action is needed: the guest's clock shows the same time as before",
            );
        }
        let message = "the VM's clock uses the host's local time, so it will be wrong if the two sites are in different \
             time zones";
        let remedy = "upgrade Landfall at the primary site and install `tzdata` on this host, or set <clock \
             offset='utc'/> in the VM's definition";
        self.note(codes::CLOCK_ZONE, message.to_owned(), remedy);
    }
}
