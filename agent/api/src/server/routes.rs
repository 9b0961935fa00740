//! Routes HTTP requests to the operations declared in `shapes::table`.

use std::future::Future;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode, Uri};
use axum::response::Response;
use axum::routing::{MethodFilter, get, on};
use futures_util::future::BoxFuture;
use landfall_proto::Class;
use landfall_proto::refusal::quoted;
use serde::Serialize;
use tokio::sync::{Semaphore, watch};

use super::audit::{self, Change};
use super::feed::{self, StreamEvent};
use super::limits::{FEEDS_MAX, REQUESTS_MAX};
use super::request::Extractor;
use super::response::{ErrorResponse, json};
use crate::codes;
use crate::shapes::Operations;
use crate::shapes::table::names::*;
use crate::shapes::table::{operations, site_operations};

/// The state shared by all routes.
#[derive(Clone)]
struct Api {
    operations: Arc<dyn Operations>,
    requests: Arc<Semaphore>,
    feeds: Arc<Semaphore>,
    stopping: watch::Receiver<bool>,
}

type HandlerResult = Result<Response, ErrorResponse>;

impl Api {
    /// Runs an operation to completion in its own task, even if the client disconnects. Records `change`, if any.
    async fn call<T, F>(self, change: Option<Change>, operation: impl FnOnce(Arc<dyn Operations>) -> F) -> HandlerResult
    where
        F: Future<Output = Result<T, Refusal>> + Send + 'static,
        T: Serialize + Send + 'static,
    {
        let slot = Arc::clone(&self.requests).try_acquire_owned();
        let slot = slot.map_err(|_| ErrorResponse::busy(&format!("{REQUESTS_MAX} concurrent requests")))?;
        let entry = change.zip(self.operations.event_log()).map(|(change, events)| change.begin(events));
        let work = operation(self.operations);
        Self::spawn_request(Box::pin(async move {
            let answer = work.await;
            if let Some(entry) = entry {
                entry.end(answer.as_ref().map(audit::to_json));
            }
            drop(slot);
            Ok(json(StatusCode::OK, &answer?))
        }))
        .await
    }

    /// Spawns `work` and awaits it. The future is boxed because each spawned type adds kilobytes of code.
    async fn spawn_request(work: BoxFuture<'static, Result<Response, Refusal>>) -> HandlerResult {
        match tokio::spawn(work).await {
            Ok(answer) => Ok(answer?),
            Err(error) => {
                tracing::error!(err = %error, "local request panicked or was cancelled");
                let message = "the agent hit an internal error, and the request may have been carried out; run `journalctl \
                     -u landfall` for details";
                Err(Refusal::new(Class::Failed, codes::INTERNAL, message).into())
            }
        }
    }

    /// Runs an operation that is safe to cancel, and cancels it if the client disconnects.
    async fn read<T, F>(self, change: Option<Change>, operation: impl FnOnce(Arc<dyn Operations>) -> F) -> HandlerResult
    where
        F: Future<Output = Result<T, Refusal>> + Send + 'static,
        T: Serialize + Send + 'static,
    {
        let (_connection_guard, disconnected) = tokio::sync::oneshot::channel::<()>();
        self.call(change, |agent| {
            let work = operation(agent);
            async {
                tokio::select! {
                    answer = work => answer,
                    _ = disconnected => Err(Refusal::new(Class::Failed, codes::INTERNAL, "the client disconnected")),
                }
            }
        })
        .await
    }

    /// Opens an event stream.
    async fn feed<T, F>(self, _: Option<Change>, operation: impl FnOnce(Arc<dyn Operations>) -> F) -> HandlerResult
    where
        F: Future<Output = Result<Stream<T>, Refusal>>,
        T: StreamEvent + Send + 'static,
    {
        let slot = Arc::clone(&self.feeds).try_acquire_owned();
        let slot = slot.map_err(|_| ErrorResponse::busy(&format!("{FEEDS_MAX} event streams")))?;
        let events = operation(self.operations).await?;
        Ok(feed::response(events, self.stopping, slot))
    }
}

/// An HTTP method, a path and their handler.
type Route = (MethodFilter, &'static str, fn(Api, Extractor) -> BoxFuture<'static, HandlerResult>);

/// Builds the routes of an operation table.
macro_rules! routes {
    ($($(#[doc = $doc:literal])* $method:ident $path:literal $(=> $command:literal)?
        $how:ident $name:ident($($kind:ident $argument:ident: $shape:ty),*) -> Result<$answer:ty, Refusal>;)*) => {
        vec![$((MethodFilter::$method, $path, |api: Api, mut request: Extractor| {
            Box::pin(async move {
                $(let $argument: $shape = request.$kind().await?;)*
                let change = if audit::may_change(stringify!($method), stringify!($name)) {
                    let arguments = vec![$((stringify!($argument), audit::to_json(&$argument))),*];
                    Change::new(request.user().await?, stringify!($name), concat!($($command)?), arguments)
                } else {
                    None
                };
                api.$how(change, move |agent| async move { agent.$name($($argument),*).await }).await
            })
        })),*]
    };
}

/// Builds the router for the whole local API.
pub(super) fn router(operations: Arc<dyn Operations>, stopping: watch::Receiver<bool>) -> Router {
    let requests = Arc::new(Semaphore::new(REQUESTS_MAX));
    let feeds = Arc::new(Semaphore::new(FEEDS_MAX));
    let add = |router: Router<Api>, (method, path, handler): Route| {
        router.route(path, on(method, move |State(api): State<Api>, request: Request| handler(api, request.into())))
    };
    let tables: [Vec<Route>; 2] = [operations!(routes), site_operations!(routes)];
    let router = tables.into_iter().flatten().fold(Router::new(), add);
    router
        .route(
            "/metrics",
            get(async |State(api): State<Api>| crate::metrics::handle_scrape(State(api.operations)).await),
        )
        .fallback(no_such_route)
        .method_not_allowed_fallback(wrong_method)
        .with_state(Api { operations, requests, feeds, stopping })
}

async fn no_such_route(uri: Uri) -> ErrorResponse {
    let refusal =
        Refusal::new(Class::NotFound, codes::NO_SUCH_ROUTE, format!("there is no route {}", quoted(uri.path())));
    refusal.remedy("see docs/openapi.json for the API routes, which start with /v1/").into()
}

async fn wrong_method(method: Method, uri: Uri) -> ErrorResponse {
    let message = format!("{} does not support the {method} method", quoted(uri.path()));
    let refusal = Refusal::new(Class::Usage, codes::WRONG_METHOD, message)
        .remedy("see docs/openapi.json for the methods that each route supports");
    ErrorResponse::with_status(StatusCode::METHOD_NOT_ALLOWED, refusal)
}
