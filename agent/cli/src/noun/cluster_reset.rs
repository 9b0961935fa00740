//! `landfall cluster reset`: sets a host's state aside while its agent is down.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use super::config_new::DEFAULT_FILE;
use crate::console::{Console, Format};
use crate::hooks::Hooks;
use crate::session::EarlyExit;
use crate::summary::Summary;

#[derive(Debug, Args)]
pub(crate) struct Reset {
    /// Path to the host's configuration file (TOML). Example: --config /etc/landfall/r1.toml
    #[arg(long, value_name = "FILE", default_value = DEFAULT_FILE)]
    config: PathBuf,
    /// Do not prompt for confirmation. Default: off.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(args: &Reset, output: Format, console: &mut Console, hooks: &dyn Hooks) -> Result<(), EarlyExit> {
    if !args.yes && console.can_prompt() {
        console
            .confirm("This host will forget its site, with the site's pairings and settings. Set its state aside?")?;
    }
    let (node, archive) = hooks.cluster_reset(&args.config)?;
    let next = [
        "start the agent with `systemctl start landfall`.".to_owned(),
        format!(
            "if the site has other hosts, run `landfall token create --replaces {node}` on one of them (add --witness \
             for a witness), and `landfall cluster join TOKEN` here."
        ),
        "if this was the site's only host, run `landfall cluster init`, then `landfall storage import` to use its \
         replicas again."
            .to_owned(),
    ];
    let text = match output {
        Format::Json => {
            let set_aside = archive.map(|archive| archive.display().to_string());
            format!("{}\n", json!({"node": node.as_str(), "set_aside": set_aside, "next": next}))
        }
        Format::Table => {
            let headline = match archive {
                Some(archive) => format!(
                    "The state of {node} was moved to {}. Its VMs and replicas are unchanged.",
                    archive.display()
                ),
                None => format!("{node} has no state to set aside. If it should have, check that data_dir is mounted."),
            };
            Summary::new(headline).each("Next: ", &next).text(&console.style)
        }
    };
    Ok(console.write_data(text.as_bytes())?)
}
