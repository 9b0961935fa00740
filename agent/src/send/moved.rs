//! Cancels work with a holder when the replica moves.

use landfall_proto::message::broker::Location;
use tokio::sync::watch;

use crate::send::transport::session::SessionError;

/// Does `work` with the node at `at`, and cancels it as soon as the replica is reported to have moved. Otherwise a dead
/// node would block the work until its connection times out.
pub(super) async fn unless_moved<T>(
    mut heard: watch::Receiver<Option<Location>>,
    at: &Location,
    work: impl Future<Output = Result<T, SessionError>>,
) -> Result<T, SessionError> {
    let moved = async {
        let newer = heard.wait_for(|heard| heard.as_ref().is_some_and(|heard| heard.epoch > at.epoch)).await;
        let newer = newer.ok().and_then(|heard| heard.clone());
        match newer {
            Some(to) => to,
            // No more notices can come, so only the work ends the wait.
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        done = work => done,
        to = moved => Err(SessionError::Moved(Box::new(to))),
    }
}
