//! `landfall demo`: demonstrates replication and failover step by step, with two sites of real local processes.
//!
//! ```text
//! run -> Nodes (directories, processes) + Output -> steps, in order -> processes stopped, files removed
//! ```
//!
//! The demo controls its agents only as a user could: it runs and prints commands, polls the local API, signals
//! processes and moves a directory. Each step verifies what it prints, and the first failed check stops the demo.

mod libvirt;
mod node;
mod nodes;
mod output;
mod processes;
mod scale;
mod scenario;
mod steps;
mod until;
mod vms;
mod web;
mod web_setup;

use landfall_proto::{Class, Refusal};
use tokio::signal::unix::{SignalKind, signal};

use self::nodes::Nodes;
use self::output::Output;
use self::scale::Scale;
use self::scenario::Scenario;
use crate::hooks::Demo;

/// The number of runtime threads. The demo mostly waits.
const WORKER_THREADS: usize = 2;

/// Runs the demo. Fails if any step or the cleanup fails.
pub fn run(options: &Demo) -> Result<(), Vec<Refusal>> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(WORKER_THREADS).enable_all().build();
    let runtime = runtime.map_err(|error| {
        vec![Refusal::new(Class::Failed, "no_runtime", format!("the async runtime cannot start: {error}"))]
    })?;
    runtime.block_on(run_steps(options)).map_err(|refusal| vec![refusal])
}

async fn run_steps(options: &Demo) -> Result<(), Refusal> {
    // Install the handlers first, so that a signal never leaves processes or files behind.
    let stop = stop_signal()?;
    let scale = Scale::from_options(options);
    let (scenario, lab) = match options.libvirt {
        true => libvirt::prepare(scale, options.web).await.map(|(scenario, lab)| (scenario, Some(lab)))?,
        false => (Scenario::new(Output::open().into(), Nodes::create(&scale)?, scale)?, None),
    };
    let all_steps = async {
        match &lab {
            _ if options.web => web::run(&scenario, lab.as_ref()).await,
            Some(lab) => lab.run(&scenario).await,
            None => steps::run(&scenario).await,
        }
    };
    let outcome = tokio::select! {
        outcome = all_steps => outcome,
        () = stop => match options.web {
            true => Ok(()),
            false => Err(Refusal::new(Class::Failed, "interrupted", "the demo was interrupted by a signal")),
        },
    };
    if let Err(refusal) = &outcome {
        scenario.output.failed(refusal);
        if refusal.code != "interrupted" {
            scenario.nodes.print_logs(&scenario.output);
        }
    }
    drop(lab);
    let cleanup_result = scenario.nodes.remove();
    if cleanup_result.is_ok() {
        scenario.output.close(outcome.is_ok());
    }
    outcome.and(cleanup_result)
}

/// Completes when a signal asks the process to stop.
fn stop_signal() -> Result<impl Future<Output = ()>, Refusal> {
    let listen = |kind| {
        signal(kind).map_err(|error| {
            Refusal::new(Class::Failed, "no_signals", format!("cannot install signal handlers: {error}"))
        })
    };
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    let (mut hangup, mut quit) = (listen(SignalKind::hangup())?, listen(SignalKind::quit())?);
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
            _ = quit.recv() => {}
        }
    })
}
