//! Tests the server's limits: a request over a limit gets an error, and the agent keeps running.

use super::super::limits::{BODY_MAX, CONNECTIONS_MAX, FEEDS_MAX, REJECTED_MAX, REPORT_MAX};
use super::*;
use crate::shapes::samples;

#[tokio::test]
async fn connection_over_limit_gets_503_until_a_slot_is_free() {
    let served = TestServer::start();
    let mut open = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        // A response proves that the connection occupies a slot. It stays open.
        let mut stream = served.connect().await;
        stream.write_all(b"GET /v1/broker HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        assert!(within_deadline(stream.read(&mut [0; 12])).await.unwrap() > 0);
        open.push(stream);
    }
    let (status, body) = served.ask("GET", "/v1/broker", "").await;
    assert_eq!((status, body["error"]["code"].as_str()), (503, Some("busy")));
    assert!(body["error"]["message"].as_str().unwrap().contains("64 local connections"), "{body}");

    // Connections beyond the limit for error responses are closed without a response.
    let idle = within_deadline(async {
        let mut idle = Vec::new();
        for _ in 0..=REJECTED_MAX {
            idle.push(served.connect().await);
        }
        idle
    });
    let mut idle = idle.await;
    let last = idle.last_mut().unwrap();
    assert_eq!(within_deadline(last.read(&mut [0; 1])).await.unwrap_or(0), 0);

    drop((open, idle));
    // The server frees a slot once it notices that a connection is closed.
    within_deadline(async { while !answers(&served).await {} }).await;
    served.stop().await;
}

/// Returns true if a request succeeds. Until a slot is free, it may be refused or closed without a response.
async fn answers(served: &TestServer) -> bool {
    let (mut stream, mut text) = (served.connect().await, Vec::new());
    let asked = stream.write_all(b"GET /v1/broker HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await;
    asked.is_ok() && stream.read_to_end(&mut text).await.is_ok() && text.starts_with(b"HTTP/1.1 200")
}

#[tokio::test]
async fn oversized_body_gets_413_but_status_reports_may_be_larger() {
    let served = TestServer::start();
    let long = format!(r#"{{"token": "{}"}}"#, "x".repeat(BODY_MAX));
    let (status, body) = served.ask("POST", "/v1/cluster/join", &long).await;
    assert_eq!((status, body["error"]["code"].as_str()), (413, Some("body_too_large")));
    assert_eq!(body["error"]["class"], "usage");

    let mut report = samples::vm_service_status();
    report.vms = vec![report.vms[0].clone(); 2000];
    let report = serde_json::to_string(&report).unwrap();
    assert!(report.len() > 4 * BODY_MAX && report.len() < REPORT_MAX);
    assert_eq!(served.ask("PUT", "/v1/vm-service/status", &report).await.0, 200);
    served.stop().await;
}

#[tokio::test]
async fn event_stream_over_limit_gets_503_while_other_requests_succeed() {
    let served = TestServer::start();
    let mut feeds = Vec::new();
    for _ in 0..FEEDS_MAX {
        let mut stream = served.connect().await;
        stream.write_all(b"GET /v1/settings/watch HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        let mut head = [0; 15];
        within_deadline(stream.read_exact(&mut head)).await.unwrap();
        assert_eq!(&head, b"HTTP/1.1 200 OK");
        feeds.push(stream);
    }
    let (status, body) = served.ask("GET", "/v1/settings/watch", "").await;
    assert_eq!((status, body["error"]["code"].as_str()), (503, Some("busy")));
    assert_eq!(served.ask("GET", "/v1/settings", "").await.0, 200);
    drop(feeds);
    served.stop().await;
}

#[tokio::test]
async fn operation_completes_after_client_disconnects() {
    let served = TestServer::start();
    served.fake.gate.forget_permits(1000);
    let mut stream = served.connect().await;
    let body = r#"{"to": "r2"}"#;
    let head = format!("POST /v1/vms/a/move HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    stream.write_all(head.as_bytes()).await.unwrap();
    within_deadline(async {
        while served.fake.calls.lock().unwrap().is_empty() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    drop(stream);
    // This request follows the disconnect, so the server has had a chance to notice it.
    assert_eq!(served.ask("GET", "/v1/broker", "").await.0, 200);
    served.fake.gate.add_permits(1);
    drop(within_deadline(served.fake.moved.acquire()).await.unwrap());
    served.stop().await;
}

#[tokio::test]
async fn handler_panic_returns_500_and_server_keeps_running() {
    let served = TestServer::start();
    let (status, body) = served.ask("GET", "/v1/vms/panic", "").await;
    assert_eq!((status, body["error"]["code"].as_str()), (500, Some("internal")));
    assert_eq!(served.ask("GET", "/v1/vms/a", "").await.0, 200);
    served.stop().await;
}

#[tokio::test]
async fn idle_connections_do_not_delay_shutdown() {
    let served = TestServer::start();
    let mut idle = served.connect().await;
    idle.write_all(b"GET /v1/broker HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    assert!(within_deadline(idle.read(&mut [0; 12])).await.unwrap() > 0);
    let _silent = served.connect().await;
    let begun = std::time::Instant::now();
    served.stop().await;
    assert!(begun.elapsed() < super::super::limits::SHUTDOWN_GRACE, "{:?}", begun.elapsed());
}
