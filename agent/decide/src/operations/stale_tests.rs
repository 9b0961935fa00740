//! Warns about long-running test failovers. Each pins its recovery point, and thus all data overwritten since.

use landfall_api::shapes::Utc;
use landfall_api::shapes::doctor::Problem;
use landfall_proto::id::UnixMillis;
use landfall_proto::model::Action;
use landfall_store::State;

use crate::assessment::about_vm;
use crate::codes;

/// Returns a warning for each test failover that has run for at least a day. `day_ms` is the length of a day.
pub fn findings(state: &State, now: UnixMillis, day_ms: u64) -> Vec<Problem> {
    let tests = state.failovers().filter_map(|record| Some((record.id, record.test()?)));
    let old = tests.filter(|(_, test)| now.0.saturating_sub(test.started_at.0) >= day_ms);
    old.map(|(vm, test)| {
        let problem = Problem::warning(
            codes::TEST_FORGOTTEN,
            vm,
            format!(
                "a test failover has been running since {} and keeps recovery point {} from being pruned, so the \
             replica keeps growing",
                Utc(test.started_at),
                test.point.sequence
            ),
            format!("if the test is no longer needed, run {}", Action::StopTest.of(vm)),
        );
        about_vm(state, vm, problem.fixed_by(Action::StopTest.of(vm)))
    })
    .collect()
}
