//! Checks whether `cluster recover` may rebuild the cluster from one node, and describes what would be lost.

use landfall_proto::id::NodeName;
use landfall_proto::model::Action;
use landfall_proto::{Class, Refusal};
use landfall_store::state::GivenUp;

use crate::codes;

/// The state of the cluster as seen from the node that is to recover it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryConditions {
    /// This node's name.
    pub node: String,
    /// Whether this node is a witness.
    pub witness: bool,
    /// Whether a majority of the voters is reachable, including this node.
    pub quorate: bool,
    /// The other members that are reachable.
    pub reachable: Vec<NodeName>,
    /// How many other members there are.
    pub other_members: usize,
}

fn recovery_error(code: &str, message: String, remedy: &str) -> Refusal {
    Refusal::new(Class::Refused, code, message).remedy(remedy)
}

/// Returns all reasons to refuse the recovery. Only an operator can know that the unreachable members are powered off
/// and will stay off.
pub fn blockers(conditions: &RecoveryConditions) -> Vec<Refusal> {
    let RecoveryConditions { node, witness, quorate, reachable, other_members } = conditions;
    let mut blockers = Vec::new();
    if *witness {
        blockers.push(recovery_error(
            codes::WITNESS,
            format!("{node} is a witness, so it runs no VMs and does not have the key of the site's CA"),
            "run the command on a host that can run VMs; if none is left, create a new site and pair it again",
        ));
    }
    if *other_members == 0 {
        blockers.push(recovery_error(
            codes::NOTHING_LOST,
            format!("{node} is the only member of its site"),
            "there is nothing to recover, because this host has quorum on its own",
        ));
    } else if *quorate {
        blockers.push(recovery_error(
            codes::QUORATE,
            "the site still has quorum, so it does not need to be recovered".to_owned(),
            "if hosts are lost permanently, remove them with `landfall node remove HOST`",
        ));
    } else if !reachable.is_empty() {
        let names: Vec<&str> = reachable.iter().map(NodeName::as_str).collect();
        blockers.push(recovery_error(
            codes::OTHERS_ANSWER,
            format!("{} is still reachable, and would continue as a member of the old site", names.join(", ")),
            "start enough hosts to regain quorum; or power off the other hosts permanently, and recover on the \
             host with the newest state (`applied` in `landfall node show`)",
        ));
    }
    blockers
}

/// Describes what the recovery discards, one sentence per item.
pub fn describe_losses(given_up: &GivenUp) -> Vec<String> {
    let mut losses = Vec::new();
    let names: Vec<&str> = given_up.members.iter().map(NodeName::as_str).collect();
    losses.push(format!(
        "site changes that this host has not received (settings, tokens, authorizations, placements, failovers); \
         only {} can have them",
        join_names(&names)
    ));
    losses.push(format!(
        "{}: no longer a member; make sure that each is powered off, because it can only rejoin as a new host",
        join_names(&names)
    ));
    let describe_vms = |vms: &[String], what: &str| (!vms.is_empty()).then(|| format!("{}: {what}", vms.join(", ")));
    losses.extend(describe_vms(
        &given_up.without_points,
        "this host has no recovery point of the VM; the primary site will replicate it again",
    ));
    losses.extend(describe_vms(
        &given_up.older_points,
        "the other hosts may have newer recovery points of the VM than this host",
    ));
    losses.extend(describe_vms(
        &given_up.runs,
        "failed over to a host that is being removed; this host does not know whether the VM still runs there, or \
         what it wrote",
    ));
    losses.extend(describe_vms(
        &given_up.senders,
        "ran on a host that is being removed; replication resumes once the VM's directory is on this host",
    ));
    losses.extend(describe_vms(
        &given_up.hand_overs,
        "a planned failover is under way; it is cancelled unless the other site has already taken the VM",
    ));
    losses.push("unused join tokens and pairing codes".to_owned());
    losses
}

/// Returns the steps that the operator should take after the recovery.
pub fn follow_up_steps(given_up: &GivenUp) -> Vec<String> {
    let mut steps = vec![
        "run `landfall cluster status`; this host should be the leader within seconds".to_owned(),
        format!(
            "Landfall asks each paired site which site may run each VM, and `landfall failover status VM` shows \
             `unknown` until then; if a site cannot answer, decide with {} or `--keep there`",
            Action::KeepHere.of("VM")
        ),
        "add a host (`landfall token create`) or a witness (`landfall token create --witness`), so that the site \
         survives the next failure"
            .to_owned(),
    ];
    if !given_up.members.is_empty() {
        steps.push(
            "if a removed host comes back, run `landfall cluster leave --force` on it, then `landfall cluster \
             join TOKEN`"
                .to_owned(),
        );
    }
    steps
}

fn join_names(names: &[&str]) -> String {
    match names {
        [] => "nobody".to_owned(),
        [only] => (*only).to_owned(),
        [all @ .., last] => format!("{} and {last}", all.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn name(text: &str) -> NodeName {
        text.parse().unwrap()
    }

    fn codes(conditions: &RecoveryConditions) -> Vec<String> {
        blockers(conditions).into_iter().map(|blocker| blocker.code.to_string()).collect()
    }

    #[test]
    fn cluster_recovery_is_allowed_only_on_isolated_non_witness_node() {
        let alone = RecoveryConditions { node: "r1".to_owned(), other_members: 1, ..RecoveryConditions::default() };
        assert_eq!(codes(&alone), [""; 0]);
        assert_eq!(codes(&RecoveryConditions { witness: true, ..alone.clone() }), ["witness"]);
        assert_eq!(codes(&RecoveryConditions { other_members: 0, ..alone.clone() }), ["nothing_lost"]);
        assert_eq!(
            codes(&RecoveryConditions { quorate: true, reachable: vec![name("r2")], ..alone.clone() }),
            ["quorate"]
        );
        let heard = RecoveryConditions { reachable: vec![name("r2")], other_members: 4, ..alone };
        assert_eq!(codes(&heard), ["others_answer"]);
        assert!(blockers(&heard)[0].message.contains("r2") && blockers(&heard)[0].remedy.is_some());
    }

    #[test]
    fn cluster_recovery_lists_lost_members_and_vms() {
        let given_up = GivenUp {
            members: vec![name("r2"), name("rw")],
            without_points: vec!["db".to_owned()],
            runs: vec!["web".to_owned()],
            ..GivenUp::default()
        };
        let told = describe_losses(&given_up);
        assert!(told[1].starts_with("r2 and rw: no longer a member"), "{told:?}");
        assert!(told.iter().any(|line| line.starts_with("db: this host has no recovery point")), "{told:?}");
        assert!(
            told.iter().any(|line| line.starts_with("web: failed over to a host that is being removed")),
            "{told:?}"
        );
        assert!(!told.iter().any(|line| line.contains("ran on a host")), "{told:?}");
    }

    proptest! {
        #[test]
        fn forced_cluster_recovery_is_allowed_only_on_isolated_non_witness_host_without_quorum(
            witness in any::<bool>(),
            quorate in any::<bool>(),
            others in 0usize..5,
            answering in 0usize..5,
        ) {
            let answering: Vec<NodeName> = (0..answering.min(others)).map(|number| name(&format!("r{number}"))).collect();
            let alone = others > 0 && answering.is_empty();
            let conditions = RecoveryConditions { node: "r9".to_owned(), witness, quorate, reachable: answering, other_members: others };
            let blockers = blockers(&conditions);
            prop_assert_eq!(blockers.is_empty(), alone && !witness && !quorate);
            prop_assert!(blockers.iter().all(|blocker| blocker.remedy.is_some()));
        }
    }
}
