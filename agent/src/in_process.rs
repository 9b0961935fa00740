//! Lets an embedding program connect its VM service's [`landfall_vm::attach::Link`] directly to an in-process agent.

use async_trait::async_trait;
use futures_util::StreamExt;
use landfall_proto::Refusal;
use landfall_proto::id::Revision;

use crate::Agent;
use landfall_api::shapes::Operations;
use landfall_api::shapes::settings::SettingsEvent;
use landfall_vm::attach::wire::{Applied, Change, FeedEvent, Resync, Status};
use landfall_vm::attach::{AgentLink, Feed};

#[async_trait]
impl AgentLink for Agent {
    async fn watch(&self, from: Option<Revision>) -> Result<Feed, Refusal> {
        let events = self.settings_watch(from).await?;
        let event = |event| match event {
            SettingsEvent::Settings(view) => FeedEvent::Settings(view),
            SettingsEvent::Resync { from } => FeedEvent::Resync(Resync { from }),
            SettingsEvent::Change { key, old, new, revision, more } => {
                FeedEvent::Change(Change { key, old, new, revision, more })
            }
        };
        Ok(events.map(move |item| item.map(event)).boxed())
    }

    async fn applied(&self, revision: Revision) -> Result<(), Refusal> {
        self.vm_service_applied(Applied { revision }).await
    }

    async fn report(&self, status: &Status) -> Result<(), Refusal> {
        self.vm_service_status(status.clone()).await
    }
}
