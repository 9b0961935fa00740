//! Everything that can be asked of an agent, in one trait.

use async_trait::async_trait;
use futures_util::stream::BoxStream;

use super::Utc;
use super::table::names::*;
use super::table::operations;
use crate::codes;

/// A stream of events. It ends when there will be no more; an error is its last item.
pub type Stream<T> = BoxStream<'static, Result<T, Refusal>>;

/// Who asks, as the kernel says: what `settings history` shows as who.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Caller {
    /// The user of the process that opened the connection.
    pub uid: u32,
    /// The process, where the kernel names it.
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
    ($this:ident; $($(#[doc = $doc:literal])* $method:ident $path:literal $(=> $command:literal)?
        $how:ident $name:ident($($kind:ident $argument:ident: $shape:ty),*) -> Result<$answer:ty, Refusal> $default:tt)*) => {
        /// What an agent can do for those on its machine.
        ///
        /// Any agent takes any of these, and finds the owner or the holder itself. A refusal means that nothing was changed,
        /// with one exception that says so: [`super::wait::timed_out`]. The server runs each call to its end even when the
        /// caller hangs up, so an implementation need not be safe to drop half-way; the two streams and
        /// [`SiteOperations::point_files`] are dropped at any time.
        #[async_trait]
        #[allow(unused_variables, reason = "a default does not read its arguments")]
        pub trait Operations: Send + Sync + 'static {
            $($(#[doc = $doc])* async fn $name(&$this, $($argument: $shape),*) -> Result<$answer, Refusal> $default)*

            /// The authorization table, by primary.
            async fn authorization_list(&self) -> Result<Vec<Authorization>, Refusal>;
            /// The rules of subnets, without what they name.
            async fn network_map_list(&self) -> Result<Vec<NetworkMapRule>, Refusal>;
            /// Adds a rule that names nothing else.
            async fn network_map_add(&self, request: NetworkMapAdd) -> Result<NetworkMapRule, Refusal>;
            /// What it can do for the whole site.
            fn site(&self) -> Result<&dyn SiteOperations, Refusal> {
                Err(not_supported())
            }
            /// When this node's certificate expires.
            fn certificate_expiry(&self) -> Option<Utc> {
                None
            }
            /// A process of another user, which has no permission, has opened the socket: the operator is notified.
            fn stranger_refused(&self, stranger: Caller);
        }
    };
}

operations!(declare);

pub(super) fn not_supported() -> Refusal {
    Refusal::new(landfall_proto::Class::Refused, codes::NOT_SUPPORTED, "this agent does not support that request")
}
