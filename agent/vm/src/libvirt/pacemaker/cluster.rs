//! Queries and changes Pacemaker's VM resources through its command-line tools.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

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
const DEADLINE: Duration = Duration::from_secs(20);

/// A Pacemaker resource of type `VirtualDomain`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Resource {
    /// The resource ID.
    pub id: String,
    /// The XML file from which Pacemaker creates the VM.
    pub file: String,
    /// The later members of the resource's group, which stop before it and start after it.
    pub later: Vec<String>,
    /// The parameter, if any, that makes a stop something other than a clean shutdown.
    pub odd_stop: Option<&'static str>,
    /// Whether Pacemaker starts and stops the resource. False in maintenance mode.
    pub is_managed: bool,
    /// Whether the target role is `Stopped`.
    pub is_disabled: bool,
    /// Whether the resource is active on this host, and on another host.
    pub is_here: bool,
    pub is_elsewhere: bool,
}

/// Returns each VM resource with its parsed XML file. Empty if Pacemaker is not installed or not running.
pub(super) async fn resources() -> BTreeMap<VmId, (Resource, Domain)> {
    let asked = async {
        let configured = run("cibadmin", &["--query", "--scope", "resources"]).await.ok()?;
        configured.contains("VirtualDomain").then_some(())?;
        let status = run("crm_mon", &["--output-as=xml", "--inactive"]).await.ok()?;
        parse(&configured, &status, run("crm_node", &["--name"]).await.ok()?.trim())
    };
    let described = |resource: Resource| {
        let domain = Domain::parse(&std::fs::read_to_string(&resource.file).ok()?).ok()?;
        Some((domain.id, (resource, domain)))
    };
    let Some(found) = asked.await else { return BTreeMap::new() };
    aside(move || found.into_iter().filter_map(described).collect()).await.unwrap_or_default()
}

/// Returns true if Pacemaker is stopping a resource other than a VM, such as a volume group or DRBD.
pub(in crate::libvirt) async fn stops_storage() -> bool {
    let Ok(status) = run("crm_mon", &["--output-as=xml"]).await else { return false };
    let is_stopping = |node: Node<'_, '_>| {
        let is_vm = node.attribute("resource_agent").is_some_and(|agent| agent.ends_with("VirtualDomain"));
        node.has_tag_name("resource") && !is_vm && matches!(node.attribute("role"), Some("Stopping" | "Demoting"))
    };
    Document::parse(&status).is_ok_and(|status| status.descendants().any(is_stopping))
}

fn parse(configured: &str, status: &str, me: &str) -> Option<Vec<Resource>> {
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
            let own_first = primitive.children().chain(template(primitive).into_iter().flat_map(|one| one.children()));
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
            node.has_tag_name("primitive") && node.parent().is_some_and(|all| all.has_tag_name("group"))
        };
        let later = primitive.next_siblings().skip(1).filter(is_member).filter_map(|member| member.attribute("id"));
        Some(Resource {
            later: later.map(str::to_owned).collect(),
            id: id.to_owned(),
            file: parameter("config")?.to_owned(),
            odd_stop: ["force_stop", "snapshot", "backingfile"].into_iter().find(is_set),
            is_managed: state.attribute("managed") == Some("true"),
            is_disabled: state.attribute("target_role").is_some_and(|role| role.eq_ignore_ascii_case("stopped")),
            is_here: hosts().any(|host| host == me),
            is_elsewhere: hosts().any(|host| host != me),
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
        self.is_managed && self.odd_stop.is_none()
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_here || self.is_elsewhere
    }

    /// Sets the target role, so that Pacemaker starts or stops the VM.
    pub(super) async fn enable(&self, is_enabled: bool) -> Result<(), Refusal> {
        let set = async |role| self.meta(&["--set-parameter", "target-role", "-v", role]).await;
        if !is_enabled {
            return set("Stopped").await;
        }
        // Prefer no explicit role: `Started` on the resource would override a later `Stopped` on its group.
        self.meta(&["--delete-parameter", "target-role"]).await?;
        let inherited =
            run("crm_resource", &["--resource", &self.id, "--meta", "--get-parameter", "target-role"]).await;
        match inherited.is_ok_and(|role| role.trim().eq_ignore_ascii_case("stopped")) {
            true => set("Started").await,
            false => Ok(()),
        }
    }

    /// Sets whether Pacemaker manages the resource.
    pub(super) async fn manage(&self, is_managed: bool) -> Result<(), Refusal> {
        match is_managed {
            true => self.meta(&["--delete-parameter", "is-managed"]).await,
            false => self.meta(&["--set-parameter", "is-managed", "-v", "false"]).await,
        }
    }

    /// Clears the resource's failures, and makes Pacemaker probe where it runs.
    pub(super) async fn refresh(&self) -> Result<(), Refusal> {
        self.change(&["--refresh", "--force"]).await
    }

    async fn meta(&self, words: &[&str]) -> Result<(), Refusal> {
        // Without `--force`, `crm_resource` would change the resource's whole group.
        self.change(&[&["--meta", "--force"], words].concat()).await
    }

    async fn change(&self, words: &[&str]) -> Result<(), Refusal> {
        run("crm_resource", &[&["--resource", &self.id], words].concat()).await.map(drop).map_err(|said| {
            let message = format!("cannot change Pacemaker resource {}: {said}", self.id);
            Refusal::new(Class::Failed, codes::PACEMAKER_FAILED, message)
                .remedy("run `crm_mon -1rf` to check the cluster's state")
        })
    }
}

async fn run(program: &str, words: &[&str]) -> Result<String, String> {
    let mut command = Command::new(program);
    command.args(words).env("LC_ALL", "C").stdin(Stdio::null()).kill_on_drop(true);
    let late = |_| format!("no answer from {program} within {} s", DEADLINE.as_secs());
    let output = timeout(DEADLINE, command.output()).await.map_err(late)?.map_err(|error| error.to_string())?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(String::from_utf8_lossy(&output.stderr).trim().replace('\n', ": ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vm_is_found_in_a_group_too_and_one_that_is_saved_at_a_stop_is_not_used() {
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
        let [db, web] = <[Resource; 2]>::try_from(parse(&configured, status, "p1").unwrap()).unwrap();
        assert!(db.is_usable() && db.is_elsewhere && !db.is_here && !db.is_disabled && db.file == "/db");
        assert_eq!((db.later, web.later.len()), (vec!["app".to_owned()], 0));
        assert!(!web.is_usable() && !web.is_active() && web.is_disabled);
    }
}
