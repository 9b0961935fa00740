//! `landfall web`: the page's files, and the agent's API for whoever has the token, on loopback.
//!
//! The token is in the fragment of the address, which no log gets, and comes back as a bearer. It is no cookie: those go
//! to every port of a host, also to other users'.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use http_body_util::BodyExt;
use landfall_proto::{Class, Refusal};
use tokio::net::TcpListener;

use crate::client::Client;
use crate::codes;
use crate::server::answer::Refused;

const SCRIPT: &str = "text/javascript; charset=utf-8";
/// The same files are Cockpit's package.
const FILES: [(&str, &str, &str); 14] = [
    ("/", "text/html; charset=utf-8", include_str!("../page/index.html")),
    ("/page.css", "text/css", include_str!("../page/page.css")),
    ("/page.js", SCRIPT, include_str!("../page/page.js")),
    ("/agent.js", SCRIPT, include_str!("../page/agent.js")),
    ("/elements.js", SCRIPT, include_str!("../page/elements.js")),
    ("/failover.js", SCRIPT, include_str!("../page/failover.js")),
    ("/overview.js", SCRIPT, include_str!("../page/overview.js")),
    ("/charts.js", SCRIPT, include_str!("../page/charts.js")),
    ("/dialog.js", SCRIPT, include_str!("../page/dialog.js")),
    ("/site.js", SCRIPT, include_str!("../page/site.js")),
    ("/vm.js", SCRIPT, include_str!("../page/vm.js")),
    ("/trail.js", SCRIPT, include_str!("../page/trail.js")),
    ("/settings.js", SCRIPT, include_str!("../page/settings.js")),
    ("/base1/cockpit.js", SCRIPT, ""),
];
const POLICY: &str = "default-src 'self'; img-src data:; frame-ancestors 'none'";

/// The page of one agent, ready to be served.
#[derive(Debug)]
pub struct Page {
    /// What a browser opens, with the token.
    pub address: String,
    /// The port in it.
    pub port: u16,
    listener: TcpListener,
    router: Router,
}

impl Page {
    /// Listens on `port` of loopback; 0 takes a free one.
    pub async fn open(agent: Client, port: u16) -> Result<Self, Refusal> {
        let failed = |error| {
            Refusal::new(Class::Failed, codes::PORT_IN_USE, format!("cannot listen on 127.0.0.1:{port}: {error}"))
                .field("port")
                .remedy("run `landfall web --port 0` to use a free port")
        };
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(failed)?;
        let (port, token) = (listener.local_addr().map_err(failed)?.port(), uuid::Uuid::new_v4());
        let router = Router::new().fallback(answer).with_state(Arc::new((agent, token.as_u128())));
        Ok(Self { address: format!("http://127.0.0.1:{port}/#token={}", token.simple()), port, listener, router })
    }

    /// Answers until it is dropped.
    pub async fn serve(self) -> Infallible {
        crate::server::tcp::serve(self.listener, self.router).await
    }
}

async fn answer(
    State(state): State<Arc<(Client, u128)>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Refused> {
    let (agent, token) = &*state;
    let given = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let denied = |why: &str| {
        let refusal = Refusal::new(Class::Refused, codes::NO_TOKEN, why)
            .remedy("open the full URL that `landfall web` printed, including the token");
        Refused::under(StatusCode::FORBIDDEN, refusal)
    };
    // Another name that leads here is another site's, whose scripts must get nothing.
    let host = given(header::HOST).trim_end_matches(|digit: char| digit.is_ascii_digit());
    if !["127.0.0.1:", "localhost:", "[::1]:"].contains(&host) {
        return Err(denied("the page is served only as localhost or 127.0.0.1"));
    }
    if let Some((_, kind, text)) = FILES.into_iter().find(|(path, ..)| *path == uri.path()) {
        let headers = [
            (header::CONTENT_TYPE, kind),
            (header::CONTENT_SECURITY_POLICY, POLICY),
            (header::CACHE_CONTROL, "no-store"),
        ];
        return Ok((headers, text).into_response());
    }
    // As one number: comparing it takes the same time however much of it is right.
    if given(header::AUTHORIZATION).strip_prefix("Bearer ").and_then(|hex| u128::from_str_radix(hex, 16).ok())
        != Some(*token)
    {
        return Err(denied("the page's token is missing or no longer valid"));
    }
    let (response, connection) =
        agent.open(method, uri.path_and_query().map_or("/", |path| path.as_str()), body).await?;
    Ok(response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            // The connection to the agent lives as long as its answer is passed on.
            let _held = &connection;
            frame
        }))
    }))
}
