//! Queries and changes Pacemaker's VM resources through its command-line tools.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use roxmltree::{Document, Node};
use tokio::process::Command;
use tokio::time::timeout;

use crate::aside::aside;
use crate::codes;
use crate::libvirt::domain::Domain;
use crate::xml::child;

/// The timeout of one Pacemaker command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// A Pacemaker resource of type `VirtualDomain`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Resource {
    /// The resource ID.
    pub id: String,
    /// The XML file from which Pacemaker creates the VM.
    pub file: String,
    /// The later members of the resource's group, which stop before it and start after it.
    pub later_members: Vec<String>,
    /// The resource parameter, such as `force_stop`, that makes Pacemaker stop the VM without a clean guest shutdown.
    pub unclean_stop: Option<&'static str>,
    /// Whether Pacemaker starts and stops the resource. False in maintenance mode.
    pub is_managed: bool,
    /// Whether the target role is `Stopped`.
    pub is_disabled: bool,
    /// Whether the resource is active on this host, and on another host.
    pub is_here: bool,
    pub is_elsewhere: bool,
    /// Whether the resource is running without failure. It is also active while it starts, and after a failed start.
    pub is_started: bool,
}

/// Returns each VM resource with its parsed XML file. Empty if Pacemaker is not installed or not running.
pub(super) async fn query_resources() -> BTreeMap<VmId, (Resource, Domain)> {
    let query = async {
        let configured = run_command("cibadmin", &["--query", "--scope", "resources"]).await.ok()?;
        configured.contains("VirtualDomain").then_some(())?;
        let status = run_command("crm_mon", &["--output-as=xml", "--inactive"]).await.ok()?;
        parse_resources(&configured, &status, run_command("crm_node", &["--name"]).await.ok()?.trim())
    };
    let with_domain = |resource: Resource| {
        let domain = Domain::parse(&std::fs::read_to_string(&resource.file).ok()?).ok()?;
        Some((domain.id, (resource, domain)))
    };
    let Some(resources) = query.await else { return BTreeMap::new() };
    aside(move || resources.into_iter().filter_map(with_domain).collect()).await.unwrap_or_default()
}

/// Returns true if Pacemaker is stopping a resource other than a VM, such as a volume group or DRBD.
pub(in crate::libvirt) async fn is_stopping_storage() -> bool {
    let Ok(status) = run_command("crm_mon", &["--output-as=xml"]).await else { return false };
    let is_stopping = |node: Node<'_, '_>| {
        let is_vm = node.attribute("resource_agent").is_some_and(|agent| agent.ends_with("VirtualDomain"));
        node.has_tag_name("resource") && !is_vm && matches!(node.attribute("role"), Some("Stopping" | "Demoting"))
    };
    Document::parse(&status).is_ok_and(|status| status.descendants().any(is_stopping))
}

fn parse_resources(configured: &str, status: &str, local_node: &str) -> Option<Vec<Resource>> {
    let [configured, status] = [configured, status].map(|xml| Document::parse(xml).ok());
    let (configured, status) = configured.zip(status)?;
    let states = child(status.root_element(), "resources")?.descendants().filter(|node| node.has_tag_name("resource"));
    let states: BTreeMap<&str, Node<'_, '_>> = states.filter_map(|node| Some((node.attribute("id")?, node))).collect();
    let template = |primitive: Node<'_, '_>| {
        let id = primitive.attribute("template")?;
        configured.descendants().find(|node| node.has_tag_name("template") && node.attribute("id") == Some(id))
    };
    let resource = |primitive: Node<'_, '_>| {
        let parameter = |name: &str| {
            let own_first =
                primitive.children().chain(template(primitive).into_iter().flat_map(|element| element.children()));
            let sets = own_first.filter(|node| node.has_tag_name("instance_attributes"));
            sets.flat_map(|set| set.children()).find(|pair| pair.attribute("name") == Some(name))?.attribute("value")
        };
        let is_set = |name: &&str| {
            parameter(name).is_some_and(|value| !["", "0", "false", "no", "off"].contains(&&*value.to_lowercase()))
        };
        let id = primitive.attribute("id")?;
        let state = states.get(id)?;
        let hosts = || state.children().filter_map(|node| node.attribute("name"));
        let is_member = |node: &Node<'_, '_>| {
            node.has_tag_name("primitive") && node.parent().is_some_and(|parent| parent.has_tag_name("group"))
        };
        let later = primitive.next_siblings().skip(1).filter(is_member).filter_map(|member| member.attribute("id"));
        Some(Resource {
            later_members: later.map(str::to_owned).collect(),
            id: id.to_owned(),
            file: parameter("config")?.to_owned(),
            unclean_stop: ["force_stop", "snapshot", "backingfile"].into_iter().find(is_set),
            is_managed: state.attribute("managed") == Some("true"),
            is_disabled: state.attribute("target_role").is_some_and(|role| role.eq_ignore_ascii_case("stopped")),
            is_here: hosts().any(|host| host == local_node),
            is_elsewhere: hosts().any(|host| host != local_node),
            is_started: state.attribute("role") == Some("Started") && state.attribute("failed") != Some("true"),
        })
    };
    let is_vm = |node: &Node<'_, '_>| {
        let kind = node.attribute("type").or_else(|| template(*node)?.attribute("type"));
        node.has_tag_name("primitive") && kind == Some("VirtualDomain")
    };
    Some(configured.descendants().filter(is_vm).filter_map(resource).collect())
}

impl Resource {
    /// Returns true if Landfall can stop and start the VM through Pacemaker.
    pub(super) fn is_usable(&self) -> bool {
        self.is_managed && self.unclean_stop.is_none()
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_here || self.is_elsewhere
    }

    /// Returns true if the VM runs on another host only. An attempt to start it there is not enough, as it may fail.
    pub(super) fn has_moved_away(&self) -> bool {
        self.is_started && self.is_elsewhere && !self.is_here
    }

    /// Sets the target role, so that Pacemaker starts or stops the VM.
    pub(super) async fn set_enabled(&self, is_enabled: bool) -> Result<(), Refusal> {
        let set = async |role| self.change_meta(&["--set-parameter", "target-role", "-v", role]).await;
        if !is_enabled {
            return set("Stopped").await;
        }
        // Prefer no explicit role: `Started` on the resource would override a later `Stopped` on its group.
        self.change_meta(&["--delete-parameter", "target-role"]).await?;
        let inherited =
            run_command("crm_resource", &["--resource", &self.id, "--meta", "--get-parameter", "target-role"]).await;
        match inherited.is_ok_and(|role| role.trim().eq_ignore_ascii_case("stopped")) {
            true => set("Started").await,
            false => Ok(()),
        }
    }

    /// Sets whether Pacemaker manages the resource.
    pub(super) async fn set_managed(&self, is_managed: bool) -> Result<(), Refusal> {
        match is_managed {
            true => self.change_meta(&["--delete-parameter", "is-managed"]).await,
            false => self.change_meta(&["--set-parameter", "is-managed", "-v", "false"]).await,
        }
    }

    /// Clears the resource's failures, and makes Pacemaker probe where it runs.
    pub(super) async fn refresh(&self) -> Result<(), Refusal> {
        self.run_crm_resource(&["--refresh", "--force"]).await
    }

    async fn change_meta(&self, args: &[&str]) -> Result<(), Refusal> {
        // Without `--force`, `crm_resource` would change the resource's whole group.
        self.run_crm_resource(&[&["--meta", "--force"], args].concat()).await
    }

    async fn run_crm_resource(&self, args: &[&str]) -> Result<(), Refusal> {
        run_command("crm_resource", &[&["--resource", &self.id], args].concat()).await.map(drop).map_err(|stderr| {
            let message = format!("cannot change Pacemaker resource {}: {stderr}", self.id);
            Refusal::new(Class::Failed, codes::PACEMAKER_FAILED, message)
                .remedy("run `crm_mon -1rf` to check the cluster's state")
        })
    }
}

async fn run_command(program: &str, args: &[&str]) -> Result<String, String> {
    let mut command = Command::new(program);
    command.args(args).env("LC_ALL", "C").stdin(Stdio::null()).kill_on_drop(true);
    let timed_out = |_| format!("no answer from {program} within {}", format_duration(COMMAND_TIMEOUT.as_secs()));
    let output =
        timeout(COMMAND_TIMEOUT, command.output()).await.map_err(timed_out)?.map_err(|error| error.to_string())?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(String::from_utf8_lossy(&output.stderr).trim().replace('\n', ": ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pacemaker_vm_resource_is_found_in_group_and_unsupported_if_it_has_snapshot_parameter() {
        let vm = |id, more| {
            format!(
                "<primitive id='{id}' type='VirtualDomain'><instance_attributes><nvpair name='config' value='/{id}'/>\
                 {more}</instance_attributes></primitive>"
            )
        };
        let db = vm("db", "<nvpair name='force_stop' value='False'/>");
        let web = vm("base", "<nvpair name='snapshot' value='/states'/>").replace("primitive", "template");
        let web = format!("{web}<primitive id='web' template='base'/>");
        let configured = format!(
            "<resources><group><primitive id='ip' type='IPaddr2'/>{db}<primitive id='app' type='Dummy'/></group>{web}</resources>"
        );
        let status = "<r><resources><group><resource id='ip'/><resource id='db' managed='true'><node name='p2'/>\
                      </resource></group><resource id='web' managed='true' target_role='stopped'/></resources></r>";
        let [db, web] = <[Resource; 2]>::try_from(parse_resources(&configured, status, "p1").unwrap()).unwrap();
        assert!(db.is_usable() && db.is_elsewhere && !db.is_here && !db.is_disabled && db.file == "/db");
        assert_eq!((db.later_members, web.later_members.len()), (vec!["app".to_owned()], 0));
        assert!(!web.is_usable() && !web.is_active() && web.is_disabled);
    }

    #[test]
    fn vm_has_not_moved_away_while_another_host_only_tries_to_start_it() {
        let configured = "<resources><primitive id='db' type='VirtualDomain'><instance_attributes>\
                          <nvpair name='config' value='/db'/></instance_attributes></primitive></resources>";
        for (state, has_moved) in [
            ("role='Starting' failed='false'", false),
            ("role='Started' failed='true'", false),
            ("role='Stopping' failed='true'", false),
            ("role='Started' failed='false'", true),
        ] {
            let status =
                format!("<r><resources><resource id='db' {state}><node name='p2'/></resource></resources></r>");
            assert_eq!(parse_resources(configured, &status, "p1").unwrap()[0].has_moved_away(), has_moved, "{state}");
        }
    }
}
