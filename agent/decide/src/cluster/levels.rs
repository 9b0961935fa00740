//! Determines a cluster's compatibility level (format version), and which members prevent it from being raised.

use landfall_api::shapes::doctor::{Level as Severity, Problem};
use landfall_proto::id::NodeName;
use landfall_proto::level::Level;

use crate::codes;

/// The software version that a member reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberVersion {
    /// The member's name.
    pub node: NodeName,
    /// The member's Landfall version.
    pub version: String,
    /// The highest compatibility level that the member supports.
    pub level: Level,
}

/// Returns the lowest level that the members' connections use, if it is higher than `current`.
///
/// A disconnected member may have been downgraded, and counts as [`Level::OLDEST_LIVE`]. No older version can connect,
/// and waiting for it would let one dead host block an old site for ever.
pub fn raised_level(current: Level, member_levels: impl IntoIterator<Item = Option<Level>>) -> Option<Level> {
    let lowest =
        member_levels.into_iter().map(|level| level.unwrap_or(Level::OLDEST_LIVE)).fold(Level::OWN, Level::min);
    (lowest > current).then_some(lowest)
}

/// Describes the members whose level is below `needed`. Returns an empty string if there are none.
pub fn describe_outdated(members: &[MemberVersion], needed: Level) -> String {
    let outdated = members.iter().filter(|member| member.level < needed);
    let descriptions: Vec<String> = outdated
        .map(|member| format!("{} still runs {} (level {})", member.node, member.version, member.level))
        .collect();
    descriptions.join(", ")
}

/// Returns a `doctor` finding for each member whose level is below the cluster's or another member's.
pub fn findings(site_level: Level, members: &[MemberVersion]) -> Vec<Problem> {
    let highest = members.iter().map(|member| member.level).max().unwrap_or(site_level);
    let finding_for = |member: &MemberVersion| {
        let (level, code, message) = match member.level {
            level if level < site_level.max(Level::OLDEST_LIVE) => (
                Severity::Critical,
                codes::NODE_TOO_OLD,
                format!(
                    "the host runs {} (level {level}), which is too old for the other hosts, so it receives no site \
                     updates",
                    member.version
                ),
            ),
            level if level < highest => (
                Severity::Warning,
                codes::LEVEL_KEPT_DOWN,
                format!(
                    "the host still runs {} (level {level}), which keeps the site at compatibility level {site_level}",
                    member.version
                ),
            ),
            _ => return None,
        };
        let (code, about) = (code.to_owned(), member.node.to_string());
        let remedy = format!("install Landfall {} on that host, then restart its agent", env!("CARGO_PKG_VERSION"));
        Some(Problem::new(level, code, about, message, remedy))
    };
    members.iter().filter_map(finding_for).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Level = Level::OLDEST_LIVE;
    const NEW: Level = Level::OWN;

    #[test]
    fn cluster_feature_version_rises_only_when_all_members_are_connected_and_upgraded() {
        assert_eq!(raised_level(OLD, [Some(NEW), Some(NEW)]), Some(NEW));
        assert_eq!(raised_level(OLD, [Some(NEW), Some(OLD)]), None, "one is old");
        assert_eq!(raised_level(OLD, [Some(NEW), None]), None, "one is not connected");
        assert_eq!(raised_level(NEW, [Some(NEW)]), None);
        assert_eq!(raised_level(NEW, [Some(OLD)]), None, "it never goes back");
        assert_eq!(raised_level(OLD, [Some(Level(NEW.0 + 1))]), Some(NEW), "this program speaks no more");
        assert_eq!(raised_level(Level::FIRST, [Some(NEW), None]), Some(OLD), "a dead host does not block an old site");
    }

    #[test]
    fn outdated_member_is_reported_with_its_version() {
        let program =
            |node: &str, level| MemberVersion { node: node.parse().unwrap(), version: "0.7.0".to_owned(), level };
        let programs = [program("r1", NEW), program("r2", OLD)];
        assert_eq!(describe_outdated(&programs, NEW), "r2 still runs 0.7.0 (level 9)");
        assert_eq!(describe_outdated(&programs, OLD), "");
        let found = |now| {
            let found = findings(now, &programs);
            found.into_iter().map(|finding| (finding.level, finding.code, finding.about)).collect::<Vec<_>>()
        };
        assert_eq!(found(OLD), [(Severity::Warning, "level_kept_down".to_owned(), "r2".to_owned())]);
        assert_eq!(found(NEW), [(Severity::Critical, "node_too_old".to_owned(), "r2".to_owned())]);
        assert_eq!(findings(OLD, &programs[1..]), []);
        assert_eq!(findings(Level(8), &[program("r3", Level(8))])[0].code, "node_too_old");
    }
}
