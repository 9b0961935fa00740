//! The table of recovery points that `point list` prints.

use landfall_api::shapes::point::PointStatus;
use landfall_proto::display::format_size;
use landfall_proto::message::control::PointState;

use crate::style::Style;
use crate::table::{Table, ToText, joined, json_name, or_dash};

/// Formats a recovery point's state, including the hosts on which it is damaged.
fn format_state(point: &PointStatus) -> String {
    match point.damaged_at.is_empty() {
        true if point.kept_at.is_some() => format!("{}, kept", json_name(&point.state)),
        true => json_name(&point.state),
        false if point.state == PointState::Damaged => format!("damaged at {}", joined(&point.damaged_at)),
        false => format!("{}, damaged at {}", json_name(&point.state), joined(&point.damaged_at)),
    }
}

/// Returns a table with one row for each point.
pub(super) fn points_table(points: &[PointStatus]) -> Table {
    let mut table = Table::new(["POINT", "TAKEN", "CONSISTENCY", "CHANGED", "COPIES", "VERIFIED", "STATE", "ROOT"]);
    for point in points {
        table.row([
            point.point.to_string(),
            point.taken_at.to_string(),
            json_name(&point.consistency),
            format_size(point.bytes),
            joined(&point.copies),
            or_dash(point.verified_at),
            format_state(point),
            point.root.to_string(),
        ]);
    }
    table
}

impl ToText for Vec<PointStatus> {
    fn text(&self, style: &Style) -> String {
        points_table(self).text(style)
    }
}
