//! Builds the stages of a sender and starts its task.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::values::Activity;
use landfall_proto::Refusal;
use landfall_proto::client::BrokerClient;
use landfall_proto::extension::OutageMark;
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
use crate::send::source::ReadQueues;
use crate::send::source::{SourceKind, SourceReader};
use crate::send::spool::Spool;
use crate::send::statistics::Reporter;
use crate::send::statistics::counters::Counters;
use crate::send::transport::bandwidth::Throttle;
use crate::send::transport::{LinkLimits, Transport};

/// The timeout for fetching another node's traffic counters.
const TRAFFIC_QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// What a sender is for.
pub(super) enum Purpose {
    /// Replicates a VM's disks.
    Replication,
    /// Sends a failed-over VM's points to its next destination.
    Precopy,
    /// Sends a replica's points to the VM's third site, which needs this outage mark for them.
    Forwarding(Option<OutageMark>),
}

impl Senders {
    pub(super) fn start_sender(
        &self,
        state: &State,
        primary: &Primary,
        previous: Option<SenderFigures>,
        purpose: &Purpose,
    ) -> Result<SenderHandle, Refusal> {
        let destination = match purpose {
            Purpose::Forwarding(mark) => Destination::ThirdSite(primary.to.clone(), *mark),
            _ => Destination::from_primary(state, primary),
        };
        let context = SenderContext::new(&self.node, primary, destination);
        let broker = match context.destination.is_peer() {
            true => self.broker_client(state, &primary.to)?,
            false => BrokerClient::new(self.node.calls.clone(), primary.to.clone(), Vec::new()),
        };
        let (status_tx, status) = watch::channel(self.initial_status(primary, previous));
        let (reported_location, location_rx) = watch::channel(None);
        let (cycle_now, retry_now) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let (point_requests, request_rx) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
        let vm = primary.vm.id;
        let (source, folder, counters) = match purpose {
            Purpose::Replication => (SourceKind::Vm, self.sender_folder(vm), self.counters.for_sender(primary)),
            Purpose::Precopy => (SourceKind::Points, self.sender_folder(vm).precopy_folder(), Counters::new(primary)),
            Purpose::Forwarding(_) => (SourceKind::Points, self.forwarder_folder(vm), Counters::new(primary)),
        };
        if !matches!(purpose, Purpose::Forwarding(_)) {
            self.fetch_remote_traffic(state, vm, &counters);
        }
        let (limits, queues) = self.limits_of(&context);
        let reporter = Reporter::new(&context, status_tx, counters, folder.path.clone());
        let sender = Sender::new(
            &context,
            Triggers {
                cycle_now: Arc::clone(&cycle_now),
                point_requests: request_rx,
                retry_now: Arc::clone(&retry_now),
            },
            SourceReader::new(&context, source, self.replicas.clone(), queues, folder.clone(), reporter.clone()),
            Spool::new(&context, folder, reporter.clone()),
            Transport::new(&context, broker, location_rx, limits, reporter.clone()),
            reporter,
        );
        tracing::info!(vm = %primary.vm.name, to = %primary.to, epoch = %primary.sender_epoch, "sending");
        let task = match purpose {
            Purpose::Replication => tokio::spawn(sender.run()).abort_handle(),
            Purpose::Precopy => tokio::spawn(sender.run_precopy(self.sender_folder(vm))).abort_handle(),
            Purpose::Forwarding(_) => tokio::spawn(sender.run_forwarding()).abort_handle(),
        };
        let primary = primary.clone();
        Ok(SenderHandle { primary, task, status, reported_location, retry_now, cycle_now, point_requests })
    }

    /// Returns the status of a new sender, with the statistics of the `previous` one if it had the same epoch.
    pub(super) fn initial_status(&self, primary: &Primary, previous: Option<SenderFigures>) -> SenderFigures {
        let mut previous = previous.filter(|previous| previous.epoch == primary.sender_epoch).unwrap_or_default();
        previous.reading.0.copy = None;
        SenderFigures {
            epoch: primary.sender_epoch,
            activity: Activity::Starting.word().to_owned(),
            testing_interval_ms: self.node.config.testing.interval.map(|interval| interval.as_millis() as u64),
            fault: None,
            in_flight: None,
            ..previous
        }
    }

    /// Returns the limits that a sender shares with others. Forwarders have their own slots, so that a slow third site
    /// does not delay this host's VMs.
    fn limits_of(&self, context: &SenderContext) -> (LinkLimits, ReadQueues) {
        let (mut transfer_slots, mut queues) = (self.transfer_slots.clone(), self.read_queues.clone());
        let throttle = match context.destination {
            Destination::LocalReplica => Throttle::unlimited(),
            Destination::Peer(_) => self.throttle(&context.primary),
            Destination::ThirdSite(..) => {
                (transfer_slots, queues.initial_slots) = self.forwarders.slots();
                self.limits.node_throttle()
            }
        };
        (LinkLimits { session_slots: self.session_slots.clone(), transfer_slots, throttle }, queues)
    }

    /// Fetches the other nodes' traffic for `vm` into `counters`, once and in the background.
    fn fetch_remote_traffic(&self, state: &State, vm: VmId, counters: &Counters) {
        let others = state.cluster.members.values().filter(|member| !member.witness && member.id != self.node.me);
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
