//! Builds the `Terms` under which this site starts another site's VM: whether that site is trusted, which networks it
//! may use, and the VM's archived definition if this site is its home.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{Command, HOME_DEFINITION_MAX, HomeDefinition, Replica};
use landfall_vm::launching::Starter;
use landfall_vm::retired::retired_definition;
use landfall_vm::service::Terms;

use crate::failover::hosts::LocalVms;
use crate::node::workers::blocking::blocking;

impl LocalVms {
    pub(in crate::failover) async fn start_terms(&self, replica: &Replica) -> Result<Terms, Refusal> {
        let (state, archived) = (self.node.state(), self.archived_definition(replica.vm.id).await?);
        let mut terms = Terms::default();
        terms.primary = Some(replica.primary.clone());
        // An untrusted import has its start command from the primary site, never from the folder.
        let is_program = matches!(Starter::of(&replica.vm.launch.command), Starter::Program(_));
        terms.trusted = state.vm_records().is_definition_trusted(replica)
            || is_program && state.vm_records().untrusted_sender(replica).is_none();
        terms.left_by = state.vm(replica.vm.id).left_by().map(|id| id.to_string());
        terms.networks = state.trust.allowance(&replica.primary).networks;
        terms.taken_networks = state.vm(replica.vm.id).taken_networks();
        if let Some(definition) = archived.as_ref().or(state.vm(replica.vm.id).home_definition()) {
            terms.retired = Some(definition.xml.clone());
            terms.left_from_here = definition.node == self.node.name;
        }
        Ok(terms)
    }

    /// Commits the definition that `vm` had when it left this host, so that any host of its home site can start it.
    pub(in crate::failover) async fn share_definition(&self, vm: VmId) -> Result<(), Refusal> {
        let (state, archived) = (self.node.state(), self.archived_definition(vm).await?);
        let is_new = |archived: &HomeDefinition| {
            state.vm(vm).home_definition().is_none_or(|committed| committed.left_by != archived.left_by)
        };
        let fits = |archived: &HomeDefinition| archived.xml.len() <= HOME_DEFINITION_MAX;
        let Some(definition) = archived.filter(is_new).filter(fits).map(Box::new) else { return Ok(()) };
        self.node.proposer.commit(Command::RetainDefinition { vm, definition }).await.map(drop)
    }

    /// Returns the definition that this host's VM service archived when `vm` last left its home site.
    async fn archived_definition(&self, vm: VmId) -> Result<Option<HomeDefinition>, Refusal> {
        let (state, node) = (self.node.state(), self.node.name.clone());
        let path = self.node.config.vm_service.as_ref().map(|service| service.path.clone());
        let Some((path, left_by)) = path.zip(state.vm(vm).left_by()).filter(|_| state.vm(vm).is_home()) else {
            return Ok(None);
        };
        blocking(move || Ok(retired_definition(&path, vm, left_by).map(|xml| HomeDefinition { left_by, node, xml })))
            .await
    }
}
