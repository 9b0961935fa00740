//! Rule R6: a request is applied once, so its stored answer is identical on all nodes and never changes.

use std::collections::BTreeMap;

use landfall_proto::model::Answer;
use landfall_store::State;

#[derive(Default)]
pub struct Answered(BTreeMap<(u128, u64), Answer>);

impl Answered {
    pub fn see(&mut self, before: &State, now: &State) -> Vec<String> {
        let mut faults = Vec::new();
        let used = now.sessions.0.iter().filter(|(_, session)| session.used > before.applied);
        for (id, session) in used {
            for (sequence, answer) in &session.answers {
                let first = self.0.entry((*id, *sequence)).or_insert_with(|| answer.clone());
                if first != answer {
                    faults.push(format!("request {sequence} of session {id:x} got {first:?}, then {answer:?}"));
                }
            }
            let forgotten = before.sessions.0.get(id).map_or(0, |session| session.forgotten);
            if session.forgotten < forgotten {
                faults.push(format!("session {id:x} accepts old requests again, from {}", session.forgotten));
            }
        }
        faults
    }
}
