//! Waiting for the output of a command at a node.

use std::time::Duration;

use serde_json::Value;

use super::entry::entry;
use super::eventually::eventually;
use super::node::Node;

impl Node {
    /// Repeats `command` until it succeeds with JSON that `is_expected` accepts, and returns that JSON.
    ///
    /// # Panics
    ///
    /// After `deadline`, with `what` and the last output or failure.
    #[track_caller]
    pub fn wait_for<'a>(
        &self,
        deadline: Duration,
        what: &str,
        command: impl IntoIterator<Item = &'a str>,
        mut is_expected: impl FnMut(&Value) -> bool,
    ) -> Value {
        let command: Vec<&str> = command.into_iter().collect();
        eventually(deadline, what, || {
            let output = self.try_cli(command.iter().copied()).map_err(|failure| failure.to_string())?;
            if is_expected(&output) { Ok(output) } else { Err(output.to_string()) }
        })
    }

    /// Waits until `vm` runs on a host of this node's site.
    #[track_caller]
    pub fn wait_until_running(&self, deadline: Duration, vm: &str) {
        let what = format!("{vm} to run at the site of {}", self.name());
        self.wait_for(deadline, &what, ["vm", "show", vm], |shown| shown["vm_state"] == "running");
    }

    /// Waits until `vm` has `role` at this node's site, and returns the output of `vm show`.
    #[track_caller]
    pub fn wait_for_role(&self, deadline: Duration, vm: &str, role: &str) -> Value {
        let what = format!("{vm} to be a {role} at {}", self.name());
        self.wait_for(deadline, &what, ["vm", "show", vm], |shown| shown["role"] == role)
    }

    /// Waits until this node lists `host` as down.
    #[track_caller]
    pub fn wait_until_down(&self, deadline: Duration, host: &str) {
        let what = format!("{} to list {host} as down", self.name());
        self.wait_for(deadline, &what, ["node", "list"], |nodes| entry(nodes, host)["state"] == "down");
    }

    /// Waits for a recovery point of `vm` and then for two newer ones, because the first new one may already have been
    /// in transit. Returns the number of the last. `deadline` applies to each of the three waits.
    #[track_caller]
    pub fn wait_for_new_points(&self, deadline: Duration, vm: &str) -> u64 {
        let newest = || {
            let points = self.try_cli(["point", "list", vm]).map_err(|failure| failure.to_string())?;
            let listed = points.as_array().into_iter().flatten().rfind(|point| point["state"] == "listed");
            listed.and_then(|point| point["point"].as_u64()).ok_or_else(|| points.to_string())
        };
        let mut last = eventually(deadline, &format!("a point of {vm}"), newest);
        for _ in 0..2 {
            last = eventually(deadline, &format!("a point of {vm} after {last}"), || match newest() {
                Ok(point) if point > last => Ok(point),
                other => Err(format!("{other:?}")),
            });
        }
        last
    }
}
