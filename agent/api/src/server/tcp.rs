//! An HTTP server over TCP with a connection limit, used for the metrics and for `landfall web`.

use std::convert::Infallible;
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::limits::{ACCEPT_RETRY_DELAY, HEAD_MAX};

/// The maximum number of concurrent connections, beyond which clients wait. A browser opens six.
const CONNECTIONS_MAX: usize = 32;

/// The timeout for receiving a request's headers. It is short, because anyone can occupy a connection for that long.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves `router` until the future is dropped.
pub(crate) async fn serve(listener: TcpListener, router: Router) -> Infallible {
    let (mut connections, mut http) = (JoinSet::new(), http1::Builder::new());
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_MAX).keep_alive(false);
    loop {
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        match listener.accept().await {
            Ok((stream, _)) => {
                connections
                    .spawn(http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router.clone())));
            }
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}
