//! The agents' log in virtual time, if `LANDFALL_LOG` names a level.

use std::fmt;

use tokio::time::Instant;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::prelude::*;

struct Since(Instant);

impl FormatTime for Since {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        write!(writer, "{:7.1} s ", self.0.elapsed().as_secs_f64())
    }
}

/// Call this when the simulation starts.
pub fn begin() {
    let Some(level) = std::env::var("LANDFALL_LOG").ok().and_then(|level| level.parse::<LevelFilter>().ok()) else {
        return;
    };
    let lines = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .with_timer(Since(Instant::now()))
        .with_writer(std::io::stderr);
    tracing_subscriber::registry().with(lines).with(Targets::new().with_target("landfall", level)).init();
}
