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

use super::{SenderHandle, Senders};
use crate::node::network::rpc;
use crate::node::network::targets::control_target;
use crate::send::context::SenderContext;
use crate::send::destination::Destination;
use crate::send::schedule::demand::REQUEST_QUEUE_CAPACITY;
use crate::send::schedule::{Sender, Triggers};
use crate::send::source::{SourceKind, SourceReader};
use crate::send::spool::Spool;
use crate::send::statistics::Reporter;
use crate::send::statistics::counters::Counters;
use crate::send::transport::bandwidth::Throttle;
use crate::send::transport::{LinkLimits, Transport};

/// The timeout for fetching another node's traffic counters.
const TRAFFIC_QUERY_TIMEOUT: Duration = Duration::from_secs(3);

impl Senders {
    pub(super) fn start_sender(
        &self,
        state: &State,
        primary: &Primary,
        previous: Option<SenderFigures>,
        source: SourceKind,
    ) -> Result<SenderHandle, Refusal> {
        let context = SenderContext::new(&self.node, state, primary);
        let broker = match &context.destination {
            Destination::LocalReplica => BrokerClient::new(self.node.calls.clone(), primary.to.clone(), Vec::new()),
            Destination::Peer(site) => self.broker_client(state, site)?,
        };
        let mut previous = previous.filter(|previous| previous.epoch == primary.sender_epoch).unwrap_or_default();
        previous.reading.0.copy = None;
        let initial_status = SenderFigures {
            epoch: primary.sender_epoch,
            activity: Activity::Starting.word().to_owned(),
            testing_interval_ms: self.node.config.testing.interval.map(|interval| interval.as_millis() as u64),
            fault: None,
            in_flight: None,
            ..previous
        };
        let (status_tx, status_rx) = watch::channel(initial_status);
        let (location_tx, location_rx) = watch::channel(None);
        let cycle_now = Arc::new(Notify::new());
        let retry_now = Arc::new(Notify::new());
        let (request_tx, request_rx) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
        let folder = self.sender_folder(primary.vm.id);
        let (sender_folder, counters) = match source {
            SourceKind::Vm => (folder.clone(), self.counters.for_sender(primary)),
            SourceKind::Points => (folder.precopy_folder(), Counters::new(primary)),
        };
        self.fetch_remote_traffic(state, primary.vm.id, &counters);
        let throttle = match context.destination {
            Destination::LocalReplica => Throttle::unlimited(),
            Destination::Peer(_) => self.throttle(primary),
        };
        let limits = LinkLimits {
            session_slots: self.session_slots.clone(),
            transfer_slots: self.transfer_slots.clone(),
            throttle,
        };
        let queues = self.read_queues.clone();
        let reporter = Reporter::new(&context, status_tx, counters, sender_folder.path.clone());
        let sender = Sender::new(
            &context,
            Triggers {
                cycle_now: Arc::clone(&cycle_now),
                point_requests: request_rx,
                retry_now: Arc::clone(&retry_now),
            },
            SourceReader::new(&context, source, self.replicas.clone(), queues, sender_folder.clone(), reporter.clone()),
            Spool::new(&context, sender_folder, reporter.clone()),
            Transport::new(&context, broker, location_rx, limits, reporter.clone()),
            reporter,
        );
        tracing::info!(vm = %primary.vm.name, to = %primary.to, epoch = %primary.sender_epoch, "sending");
        let task = match source {
            SourceKind::Vm => tokio::spawn(sender.run()).abort_handle(),
            SourceKind::Points => tokio::spawn(sender.run_precopy(folder)).abort_handle(),
        };
        Ok(SenderHandle {
            primary: primary.clone(),
            task,
            status: status_rx,
            reported_location: location_tx,
            retry_now,
            cycle_now,
            point_requests: request_tx,
        })
    }

    /// Fetches the other nodes' traffic for `vm` into `counters`, once and in the background.
    fn fetch_remote_traffic(&self, state: &State, vm: VmId, counters: &Counters) {
        let others = state.members.values().filter(|member| !member.witness && member.id != self.node.me);
        let targets: Vec<_> = others.filter_map(|member| control_target(state, member.id)).collect();
        let (calls, counters) = (self.node.calls.clone(), counters.clone());
        self.node.tasks.spawn(async move {
            let queries = targets.iter().map(|target| async {
                match rpc::figures(vm).ask(&calls, target, TRAFFIC_QUERY_TIMEOUT).await {
                    Ok(Ok(figures)) => figures.traffic,
                    _ => Traffic::default(),
                }
            });
            let sent = join_all(queries).await.into_iter().fold(Traffic::default(), Traffic::and);
            counters.record_remote_traffic(sent);
        });
    }
}
