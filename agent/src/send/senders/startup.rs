//! Builds the stages of a sender and starts its task.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::words::Activity;
use landfall_proto::Refusal;
use landfall_proto::client::BrokerClient;
use landfall_proto::id::VmId;
use landfall_proto::message::control::{SenderFigures, Traffic};
use landfall_proto::model::Primary;
use landfall_store::State;
use tokio::sync::{Notify, mpsc, watch};

use super::{Running, Senders};
use crate::node::question;
use crate::node::targets::control_target;
use crate::send::context::SenderContext;
use crate::send::destination::Destination;
use crate::send::schedule::demand::WAITING;
use crate::send::schedule::{Sender, Triggers};
use crate::send::source::{ReadQueues, SourceKind, SourceReader};
use crate::send::spool::Spool;
use crate::send::statistics::Reporter;
use crate::send::statistics::tally::Tally;
use crate::send::transport::bandwidth::Pace;
use crate::send::transport::{LinkLimits, Transport};

/// The timeout for fetching another node's traffic counters.
const FIGURES_DEADLINE: Duration = Duration::from_secs(3);

impl Senders {
    pub(super) fn start(
        &self,
        state: &State,
        primary: &Primary,
        before: Option<SenderFigures>,
        source: SourceKind,
    ) -> Result<Running, Refusal> {
        let context = SenderContext::new(&self.node, state, primary);
        let broker = match &context.destination {
            Destination::LocalReplica => BrokerClient::new(self.node.calls.clone(), primary.to.clone(), Vec::new()),
            Destination::Peer(site) => self.broker(state, site)?,
        };
        let mut before = before.filter(|before| before.epoch == primary.sender_epoch).unwrap_or_default();
        before.reading.0.copy = None;
        let first = SenderFigures {
            epoch: primary.sender_epoch,
            activity: Activity::Starting.word().to_owned(),
            testing_interval_ms: self.node.config.testing.interval.map(|interval| interval.as_millis() as u64),
            fault: None,
            in_flight: None,
            ..before
        };
        let (figures, shown) = watch::channel(first);
        let (heard, hearing) = watch::channel(None);
        let hurry = Arc::new(Notify::new());
        let nudge = Arc::new(Notify::new());
        let (demands, demanded) = mpsc::channel(WAITING);
        let folder = self.sender_folder(primary.vm.id);
        let (sender_folder, tally) = match source {
            SourceKind::Vm => (folder.clone(), self.tallies.of(primary)),
            SourceKind::Points => (folder.ahead(), Tally::new(primary)),
        };
        self.ask_what_was_sent(state, primary.vm.id, &tally);
        let pace = match context.destination {
            Destination::LocalReplica => Pace::unlimited(),
            Destination::Peer(_) => self.pace(primary),
        };
        let limits = LinkLimits { places: self.places.clone(), transfers: self.transfers.clone(), pace };
        let queues = ReadQueues { copies: self.copies.clone(), reading_order: self.reading_order.clone() };
        let reporter = Reporter::new(&context, figures, tally, sender_folder.folder.clone());
        let sender = Sender::new(
            &context,
            Triggers { hurry: Arc::clone(&hurry), demands: demanded, nudge: Arc::clone(&nudge) },
            SourceReader::new(&context, source, self.replicas.clone(), queues, sender_folder.clone(), reporter.clone()),
            Spool::new(&context, sender_folder, reporter.clone()),
            Transport::new(&context, broker, hearing, limits, reporter.clone()),
            reporter,
        );
        tracing::info!(vm = %primary.vm.name, to = %primary.to, epoch = %primary.sender_epoch, "sending");
        let task = match source {
            SourceKind::Vm => tokio::spawn(sender.run()).abort_handle(),
            SourceKind::Points => tokio::spawn(sender.run_ahead(folder)).abort_handle(),
        };
        Ok(Running { primary: primary.clone(), task, figures: shown, heard, nudge, hurry, demands })
    }

    /// Fetches the other nodes' traffic for `vm` into `counters`, once and in the background.
    fn ask_what_was_sent(&self, state: &State, vm: VmId, tally: &Tally) {
        let others = state.members.values().filter(|member| !member.witness && member.id != self.node.me);
        let targets: Vec<_> = others.filter_map(|member| control_target(state, member.id)).collect();
        let (calls, tally) = (self.node.calls.clone(), tally.clone());
        self.node.tasks.spawn(async move {
            let asked = targets.iter().map(|target| async {
                match question::figures(vm).ask(&calls, target, FIGURES_DEADLINE).await {
                    Ok(Ok(figures)) => figures.traffic,
                    _ => Traffic::default(),
                }
            });
            let sent = join_all(asked).await.into_iter().fold(Traffic::default(), Traffic::and);
            tally.sent_elsewhere(sent);
        });
    }
}
