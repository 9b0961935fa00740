//! The JSON of a doctor's report.

use serde_json::json;

use super::{golden, samples};

#[test]
fn doctor_report_json_is_stable() {
    golden(
        &samples::doctor_report(),
        &json!({
            "node": "r1", "at": "2025-11-22T18:42:41.250Z", "level": "critical", "checks": 31, "causes": [],
            "summary": [], "headlines": [],
            "findings": [{
                "level": "critical", "code": "unreachable_data", "about": "p1.contoso.com -> r1",
                "line": { "from": "p1.contoso.com", "to": "r1" },
                "message": "p1.contoso.com cannot reach the data port of r1 at 10.0.0.11:7444: no answer",
                "remedy": "allow UDP to 10.0.0.11:7444 through firewalls and NAT in both directions",
            }],
        }),
    );
}
