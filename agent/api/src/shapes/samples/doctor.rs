//! A sample response to `doctor`.

use super::{at, name};
use crate::shapes::doctor::*;

pub fn doctor_report() -> DoctorReport {
    DoctorReport {
        routes: Vec::new(),
        advice: Vec::new(),
        node: name("r1"),
        at: at(),
        level: Level::Critical,
        checks: 31,
        causes: Vec::new(),
        summary: Vec::new(),
        headlines: Vec::new(),
        findings: vec![Problem::of_line(
            Level::Critical,
            "unreachable_data",
            Line::new("p1.contoso.com", "r1"),
            "p1.contoso.com cannot reach the data port of r1 at 10.0.0.11:7444: no answer".to_owned(),
            "allow UDP to 10.0.0.11:7444 through firewalls and NAT in both directions",
        )],
    }
}
