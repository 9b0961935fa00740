//! The trait that an agent implements to provide the local API.

use async_trait::async_trait;
use futures_util::stream::BoxStream;

use super::Utc;
use super::table::names::*;
use super::table::operations;

/// A stream of events. An error, if any, is the last item.
pub type Stream<T> = BoxStream<'static, Result<T, Refusal>>;

/// The client's identity as reported by the kernel. Recorded in `settings history`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Caller {
    /// The user of the process that opened the connection.
    pub uid: u32,
    /// The process ID, if the kernel reports it.
    pub pid: Option<i32>,
}

impl std::fmt::Display for Caller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.uid {
            0 => f.write_str("root"),
            uid => write!(f, "uid {uid}"),
        }
    }
}

macro_rules! declare {
    ($($(#[doc = $doc:literal])* $method:ident $path:literal $(=> $command:literal)?
        $how:ident $name:ident($($kind:ident $argument:ident: $shape:ty),*) -> Result<$answer:ty, Refusal>;)*) => {
        /// The operations that an agent offers to local clients.
        ///
        /// Any agent accepts any operation, and forwards it to the leader or replica host as needed. An error means
        /// that nothing was changed, except for [`super::values::timed_out`].
        ///
        /// The server runs each call to completion even if the client disconnects, so implementations need not be
        /// cancel safe. The exceptions are the two streams and the operations that the route table marks as `read`,
        /// such as [`SiteOperations::point_files`]. These may be dropped at any time.
        #[async_trait]
        pub trait Operations: SiteOperations + Send + Sync + 'static {
            $($(#[doc = $doc])* async fn $name(&self, $($argument: $shape),*) -> Result<$answer, Refusal>;)*

            /// Returns when this host's certificate expires.
            fn certificate_expiry(&self) -> Option<Utc> {
                None
            }
            /// Returns the log in which the server records each request that changes something.
            fn event_log(&self) -> Option<crate::events::Events> {
                None
            }
            /// Reports to the operator that an unauthorized user tried to connect to the socket.
            fn stranger_refused(&self, stranger: Caller);
        }
    };
}

operations!(declare);
