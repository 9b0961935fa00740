//! The server behind `landfall web`. It serves the web interface on loopback, and proxies API requests that carry the
//! access token to the agent.
//!
//! The token is passed in the URL fragment, which is never logged, and is sent back as a bearer token. A cookie would
//! be unsafe, because browsers send cookies to every port of a host, including those of other users.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use http_body_util::BodyExt;
use landfall_proto::{Class, Refusal};
use tokio::net::TcpListener;

use crate::client::Client;
use crate::codes;
use crate::server::request::read_proxied_body;
use crate::server::response::ErrorResponse;

const JAVASCRIPT_TYPE: &str = "text/javascript; charset=utf-8";
/// Expands to the path, content type and content of a file in `page`.
macro_rules! page_file {
    ($name:literal, $kind:expr) => {
        (concat!("/", $name), $kind, include_str!(concat!("../page/", $name)))
    };
}

/// The path, content type and content of each static file. The Cockpit package uses the same files.
const STATIC_FILES: [(&str, &str, &str); 36] = [
    ("/", "text/html; charset=utf-8", include_str!("../page/index.html")),
    ("/base1/cockpit.js", JAVASCRIPT_TYPE, ""),
    page_file!("agent.js", JAVASCRIPT_TYPE),
    page_file!("base.css", "text/css; charset=utf-8"),
    page_file!("diagram.js", JAVASCRIPT_TYPE),
    page_file!("dialog.js", JAVASCRIPT_TYPE),
    page_file!("dom.js", JAVASCRIPT_TYPE),
    page_file!("form.js", JAVASCRIPT_TYPE),
    page_file!("format.js", JAVASCRIPT_TYPE),
    page_file!("icons.js", JAVASCRIPT_TYPE),
    page_file!("known.js", JAVASCRIPT_TYPE),
    page_file!("overview.js", JAVASCRIPT_TYPE),
    page_file!("page.js", JAVASCRIPT_TYPE),
    page_file!("point-dialogs.js", JAVASCRIPT_TYPE),
    page_file!("problems.js", JAVASCRIPT_TYPE),
    page_file!("protect-dialogs.js", JAVASCRIPT_TYPE),
    page_file!("resolve-dialog.js", JAVASCRIPT_TYPE),
    page_file!("retention.js", JAVASCRIPT_TYPE),
    page_file!("run-dialogs.js", JAVASCRIPT_TYPE),
    page_file!("run-table.js", JAVASCRIPT_TYPE),
    page_file!("runs.js", JAVASCRIPT_TYPE),
    page_file!("settings.js", JAVASCRIPT_TYPE),
    page_file!("situation.js", JAVASCRIPT_TYPE),
    page_file!("storage.js", JAVASCRIPT_TYPE),
    page_file!("store.js", JAVASCRIPT_TYPE),
    page_file!("timeline-chart.js", JAVASCRIPT_TYPE),
    page_file!("timeline.js", JAVASCRIPT_TYPE),
    page_file!("verdict.js", JAVASCRIPT_TYPE),
    page_file!("views.css", "text/css; charset=utf-8"),
    page_file!("vm-dialogs.js", JAVASCRIPT_TYPE),
    page_file!("vm-list.js", JAVASCRIPT_TYPE),
    page_file!("vm-options.js", JAVASCRIPT_TYPE),
    page_file!("vm-state.js", JAVASCRIPT_TYPE),
    page_file!("vm.js", JAVASCRIPT_TYPE),
    page_file!("widgets.css", "text/css; charset=utf-8"),
    page_file!("widgets.js", JAVASCRIPT_TYPE),
];
const SECURITY_POLICY: &str = "default-src 'self'; img-src data:; frame-ancestors 'none'";

/// The web interface of one agent, bound to a port and ready to serve.
#[derive(Debug)]
pub struct Page {
    /// The URL to open in a browser, including the access token.
    pub address: String,
    /// The port on which the server listens.
    pub port: u16,
    listener: TcpListener,
    router: Router,
}

impl Page {
    /// Listens on `port` of the loopback interface, or on a free port if `port` is 0.
    pub async fn open(mut agent: Client, port: u16) -> Result<Self, Refusal> {
        agent.is_web = true;
        let listen_error = |error| {
            Refusal::new(Class::Failed, codes::PORT_IN_USE, format!("cannot listen on 127.0.0.1:{port}: {error}"))
                .field("port")
                .remedy("run `landfall web --port 0` to use a free port")
        };
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(listen_error)?;
        let (port, token) = (listener.local_addr().map_err(listen_error)?.port(), uuid::Uuid::new_v4());
        let router = Router::new().fallback(handle_request).with_state(Arc::new((agent, token.as_u128())));
        Ok(Self { address: format!("http://127.0.0.1:{port}/#token={}", token.simple()), port, listener, router })
    }

    /// Serves requests until the future is dropped.
    pub async fn serve(self) -> Infallible {
        crate::server::tcp::serve(self.listener, self.router).await
    }
}

async fn handle_request(
    State(state): State<Arc<(Client, u128)>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ErrorResponse> {
    let (agent, token) = &*state;
    let header_value = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let forbidden_error = |why: &str| {
        let refusal = Refusal::new(Class::Refused, codes::NO_TOKEN, why)
            .remedy("open the full URL that `landfall web` printed, including the token");
        ErrorResponse::with_status(StatusCode::FORBIDDEN, refusal)
    };
    // Reject other host names, so that a foreign website cannot gain access through DNS rebinding.
    let host = header_value(header::HOST).trim_end_matches(|digit: char| digit.is_ascii_digit());
    if !["127.0.0.1:", "localhost:", "[::1]:"].contains(&host) {
        return Err(forbidden_error("the page is served only as localhost or 127.0.0.1"));
    }
    if let Some((_, kind, text)) = STATIC_FILES.into_iter().find(|(path, ..)| *path == uri.path()) {
        let headers = [
            (header::CONTENT_TYPE, kind),
            (header::CONTENT_SECURITY_POLICY, SECURITY_POLICY),
            (header::CACHE_CONTROL, "no-store"),
        ];
        return Ok((headers, text).into_response());
    }
    // Compare the token as a single integer, so that timing does not reveal a partial match.
    if header_value(header::AUTHORIZATION).strip_prefix("Bearer ").and_then(|hex| u128::from_str_radix(hex, 16).ok())
        != Some(*token)
    {
        return Err(forbidden_error("the page's token is missing or no longer valid"));
    }
    // Only now wait for the body, so that a client without the token cannot occupy a connection with it.
    let body = read_proxied_body(body).await?;
    let opened = agent.open(method, uri.path_and_query().map_or("/", |path| path.as_str()), body).await;
    // The client's advice covers a host that was never set up, but this agent has answered before.
    let (response, connection) = opened.map_err(|why| match why.field.as_deref() {
        Some("socket") => why.remedy("run `systemctl status landfall` on that host"),
        _ => why,
    })?;
    Ok(response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            // Keep the connection to the agent open while its response is being streamed.
            let _connection = &connection;
            frame
        }))
    }))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    /// Sends the unfinished request that `request` builds from the token. Returns all that arrives until the server
    /// closes the connection.
    async fn answer_to(request: impl FnOnce(&str) -> String) -> String {
        let folder = tempfile::tempdir().unwrap();
        let page = Page::open(Client::new(folder.path().join("agent.sock")), 0).await.unwrap();
        let request = request(page.address.split_once("#token=").unwrap().1);
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, page.port)).await.unwrap();
        let server = tokio::spawn(page.serve());
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        let closed = tokio::time::timeout(Duration::from_secs(25), stream.read_to_string(&mut answer)).await;
        server.abort();
        closed.expect("the server closes the connection").unwrap();
        answer
    }

    fn post_without_body(host: &str, token: &str) -> String {
        format!(
            "POST /v1/cluster HTTP/1.1\r\nHost: {host}:1\r\nAuthorization: Bearer {token}\r\nContent-Length: 10\r\n\r\n"
        )
    }

    #[test]
    fn every_web_ui_asset_is_in_the_list_of_served_files() {
        for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/page")).unwrap() {
            let path = format!("/{}", entry.unwrap().file_name().to_str().unwrap());
            let is_served = STATIC_FILES.iter().any(|(served, ..)| *served == path);
            assert!(is_served || path == "/index.html" || path == "/manifest.json", "{path} is not in STATIC_FILES");
        }
    }

    #[tokio::test]
    async fn wrong_http_host_header_or_token_gets_403_before_the_body_arrives() {
        let wrong_token = answer_to(|_| post_without_body("localhost", "0")).await;
        assert!(wrong_token.starts_with("HTTP/1.1 403"), "{wrong_token}");
        let wrong_host = answer_to(|token| post_without_body("other.test", token)).await;
        assert!(wrong_host.starts_with("HTTP/1.1 403"), "{wrong_host}");
    }

    #[tokio::test]
    async fn unfinished_headers_and_bodies_time_out() {
        let (_, answer) = tokio::join!(
            answer_to(|_| "GET / HTTP/1.1\r\n".to_owned()),
            answer_to(|token| post_without_body("localhost", token))
        );
        assert!(answer.starts_with("HTTP/1.1 408"), "{answer}");
    }
}
