//! Checks that the reported locations of a replica are linearizable.
//!
//! Epochs only increase, at unobserved times. So a history is linearizable if and only if no epoch has two nodes, and
//! no call that starts after an answer returns an earlier epoch than that answer. The search in `wgl` gives the same
//! result, but needs minutes for a bad history, because each assignment may happen at any time.

use landfall_kit::wgl::Entry;

/// A replica's location: its epoch and the number of its node.
pub type Home = (u64, u64);

/// A Locate or Place call. The answer is `None` if the replica does not exist yet.
pub type Asked = Entry<(), Option<Home>>;

/// Returns two answers about one replica that cannot be linearized.
pub fn contradiction(asked: &[Asked]) -> Option<[&Asked; 2]> {
    let answers = || asked.iter().filter_map(|asked| Some((asked, asked.answer?)));
    let contradict = |(_, (old, ended)): &(&Asked, (Option<Home>, u64)), (next, (new, _)): &(&Asked, _)| {
        let epoch = |home: &Option<Home>| home.map(|(epoch, _)| epoch);
        (epoch(old) == epoch(new) && old != new) || (*ended < next.began && epoch(new) < epoch(old))
    };
    answers().find_map(|one| {
        let other = answers().find(|other| contradict(&one, other))?;
        Some([one.0, other.0])
    })
}

#[test]
fn checker_detects_stale_replica_host_lookups_and_two_hosts_for_one_assignment() {
    let told = |home, began, ended| Asked { call: (), began, answer: Some((home, ended)) };
    let (first, second) = (Some((3, 1)), Some((5, 2)));
    let fine = [told(None, 0, 1), told(first, 2, 9), told(second, 3, 4), told(second, 10, 11)];
    assert!(contradiction(&fine).is_none(), "overlapping calls may return either location");
    let wrong = |asked| contradiction(&[fine.as_slice(), &[asked]].concat()).is_some();
    assert!(wrong(told(first, 5, 20)), "an earlier call returned a newer epoch");
    assert!(wrong(told(None, 12, 13)), "an earlier call found the replica");
    assert!(wrong(told(Some((5, 1)), 0, u64::MAX)), "the epoch has another host");
    assert!(!wrong(told(Some((4, 7)), 0, u64::MAX)) && !wrong(Asked { call: (), began: 20, answer: None }));
}
