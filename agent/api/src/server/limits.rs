//! Resource limits of the local API. A client that exceeds one gets an error, and the agent keeps running.

use std::time::Duration;

/// The maximum number of concurrent connections. A VM service uses two and a command one, so this is ample.
pub(super) const CONNECTIONS_MAX: usize = 64;

/// The number of connections beyond [`CONNECTIONS_MAX`] that get a `busy` error. Any more are simply closed.
pub(super) const REJECTED_MAX: usize = 16;

/// The maximum number of concurrent requests, including those whose client has disconnected.
pub(super) const REQUESTS_MAX: usize = 64;

/// The maximum number of concurrent event streams. Leaves half of the connections for commands.
pub(super) const FEEDS_MAX: usize = 32;

/// The maximum size of a request body in bytes.
pub(super) const BODY_MAX: usize = 64 * 1024;

/// The maximum size of a VM service's report: 2,000 VMs at 4 KiB each, twice as many as a Hyper-V host may run.
pub(super) const REPORT_MAX: usize = 8 * 1024 * 1024;

/// The maximum size of a request line and headers in bytes.
pub(super) const HEAD_MAX: usize = 16 * 1024;

/// The timeout for receiving a request's headers, which also limits idle connections.
pub(super) const HEAD_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout for receiving a request's body, which comes from the local machine.
pub(super) const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// The keep-alive interval of an idle event stream. A client may disconnect after three intervals without data.
pub const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// How long requests may continue after the server was asked to stop.
pub(super) const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

/// The delay after `accept` fails, for example for lack of file descriptors, so that the loop does not spin.
pub(super) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The length of the socket's listen backlog.
pub(super) const LISTEN_BACKLOG: i32 = 64;
