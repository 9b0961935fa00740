//! `landfall vm acknowledge`, which ends the warning about an unusual change.

use hyper::Method;
use landfall_api::shapes::unusual_change::VmAcknowledged;
use landfall_api::shapes::vm::VmSelector;

use super::rewind::vm_route;
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::Summary;
use crate::table::ToText;

pub(super) async fn run(vm: &VmSelector, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let answer =
        session.request(Method::POST, &vm_route(vm, &["acknowledge"]), None::<&()>, None, "acknowledging").await?;
    session.report(&answer, |acknowledged: VmAcknowledged| Summary::new(describe(&acknowledged)))
}

fn describe(acknowledged: &VmAcknowledged) -> String {
    let mut text = "Acknowledged the unusual change.".to_owned();
    text.extend(acknowledged.held_points.iter().map(|point| format!(" Point {point} remains held.")));
    text
}

impl ToText for VmAcknowledged {
    fn text(&self, _: &Style) -> String {
        format!("{}\n", describe(self))
    }
}
