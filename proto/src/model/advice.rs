//! The commands that Landfall advises. Only this module spells them, so that a remedy, a next step and a button agree.

use std::fmt::{self, Display};

use serde::{Deserialize, Serialize};

use crate::display::shell_word;
use crate::id::Fqdn;

/// Something that an operator can do with a VM or a site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// `vm enable`.
    Enable,
    /// `vm resume`.
    Resume,
    /// `failover test`.
    Test,
    /// `failover test --stop`.
    StopTest,
    /// `failover planned`.
    Planned,
    /// `failover unplanned`.
    Unplanned,
    /// `failover complete`.
    Complete,
    /// `failover cancel`.
    Cancel,
    /// `failover reverse`.
    Reverse,
    /// `failover resolve --keep here`.
    KeepHere,
    /// `failover resolve --keep there`.
    KeepThere,
    /// `failover discard`.
    Discard,
    /// `failover allow`.
    Allow,
    /// `site failover`.
    SiteFailover,
    /// `site failback`.
    SiteFailback,
    /// `site resolve`.
    SiteResolve,
    /// `site cancel`.
    SiteCancel,
    /// `site adopt`.
    SiteAdopt,
    /// `site drill`.
    SiteDrill,
    /// `site protect`.
    SiteProtect,
    /// `site start`.
    SiteStart,
    /// An action introduced by a newer version. Its command is `failover status`.
    #[serde(other)]
    Other,
}

impl Action {
    /// Returns the command's words before and after its argument.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Enable => ("vm enable", ""),
            Self::Resume => ("vm resume", ""),
            Self::Test => ("failover test", ""),
            Self::StopTest => ("failover test", " --stop"),
            Self::Planned => ("failover planned", ""),
            Self::Unplanned => ("failover unplanned", ""),
            Self::Complete => ("failover complete", ""),
            Self::Cancel => ("failover cancel", ""),
            Self::Reverse => ("failover reverse", ""),
            Self::KeepHere => ("failover resolve", " --keep here"),
            Self::KeepThere => ("failover resolve", " --keep there"),
            Self::Discard => ("failover discard", ""),
            Self::Allow => ("failover allow", ""),
            Self::SiteFailover => ("site failover", ""),
            Self::SiteFailback => ("site failback", ""),
            Self::SiteResolve => ("site resolve", ""),
            Self::SiteCancel => ("site cancel", ""),
            Self::SiteAdopt => ("site adopt", ""),
            Self::SiteDrill => ("site drill", ""),
            Self::SiteProtect => ("site protect", ""),
            Self::SiteStart => ("site start", ""),
            Self::Other => ("failover status", ""),
        }
    }

    /// Advises the command without an argument.
    pub fn bare(self) -> Advice {
        Advice { action: self, target: None, command: format!("landfall {}", self.words().0), site: None }
    }

    /// Advises the command for `target`: a VM, a site or the number of a run.
    pub fn of(self, target: impl Display) -> Advice {
        let ((verb, suffix), target) = (self.words(), target.to_string());
        let command = format!("landfall {verb} {}{suffix}", shell_word(&target));
        Advice { action: self, target: Some(target), command, site: None }
    }
}

/// An action with its arguments, and the site at which it works.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Advice {
    /// What to do.
    pub action: Action,
    /// The command's argument, if it has one.
    pub target: Option<String>,
    /// The command, ready to paste into a shell.
    pub command: String,
    /// The site at which to run the command. Null means the responding site.
    pub site: Option<Fqdn>,
}

macro_rules! options {
    ($($method:ident($($value:ident)?) = $flag:literal;)*) => {
        impl Advice {$(
            #[doc = concat!("Adds `", $flag, "`.")]
            #[must_use]
            pub fn $method(mut self $(, $value: impl Display)?) -> Self {
                self.command += concat!(" ", $flag);
                $(self.command += &format!(" {}", shell_word(&$value.to_string()));)?
                self
            }
        )*}
    };
}

options! {
    before(time) = "--before";
    branch(branch) = "--branch";
    discard_old_copy() = "--discard-old-copy";
    dry_run() = "--dry-run";
    except(vm) = "--except";
    force() = "--force";
    in_place() = "--in-place";
    keep(site) = "--keep";
    lost_host(host) = "--lost-host";
    overwrite() = "--overwrite";
    peer(site) = "--peer";
    point(point) = "--point";
    to(site) = "--to";
    unencrypted() = "--unencrypted";
    wait() = "--wait";
    with(vm) = "--with";
}

impl Advice {
    /// Names the site at which the command works.
    #[must_use]
    pub fn at(self, site: &Fqdn) -> Self {
        Self { site: Some(site.clone()), ..self }
    }

    /// Limits a site's command to `vm`.
    #[must_use]
    pub fn only(mut self, vm: impl Display) -> Self {
        self.command += &format!(" {}", shell_word(&vm.to_string()));
        self
    }
}

/// Formats the advice as part of a sentence: the command in backticks, followed by its site if that is named.
impl Display for Advice {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "`{}`", self.command)?;
        self.site.iter().try_for_each(|site| write!(out, " at {site}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_reads_as_a_command_with_quoted_names_and_its_site() {
        let far: Fqdn = "far.test".parse().unwrap();
        assert_eq!(
            Action::SiteFailover.of("home.test").at(&far).to_string(),
            "`landfall site failover home.test` at far.test"
        );
        assert_eq!(Action::KeepHere.of("db").wait().command, "landfall failover resolve db --keep here --wait");
        assert_eq!(Action::SiteFailback.bare().with("mail; id").command, "landfall site failback --with 'mail; id'");
    }
}
