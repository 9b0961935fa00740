//! Tests server-sent events with the client that the command line uses.

use landfall_proto::id::Revision;
use landfall_proto::{Class, Refusal};
use tokio::sync::mpsc;

use super::*;
use crate::client::{Client, Message};
use crate::shapes::samples;
use crate::shapes::settings::SettingsEvent;

async fn watch(served: &TestServer, path: &str) -> crate::client::Feed {
    within_deadline(Client::new(served.socket.clone()).feed(path)).await.unwrap()
}

#[tokio::test]
async fn settings_events_arrive_in_order_with_resume_ids() {
    let served = TestServer::start();
    let (events, feed) = mpsc::channel(8);
    *served.fake.feed.lock().unwrap() = Some(feed);
    let mut feed = watch(&served, "/v1/settings/watch?from=11").await;
    assert_eq!(served.fake.take(), [("settings_watch", serde_json::json!(11))]);

    for event in SettingsEvent::of_revision(Revision::from_number(12), samples::changes()) {
        events.send(Ok(event)).await.unwrap();
    }
    events.send(Ok(SettingsEvent::Resync { from: Revision::from_number(20) })).await.unwrap();
    events.send(Ok(SettingsEvent::Settings(samples::settings_view()))).await.unwrap();
    let mut seen = Vec::new();
    for _ in 0..4 {
        let Message { event, data, id } = within_deadline(feed.next()).await.unwrap().unwrap();
        let tag = serde_json::from_str::<Value>(&data).unwrap()["event"].clone();
        assert_eq!(tag, event, "the JSON says itself what it is");
        seen.push((event, id));
    }
    let expected = [("change", None), ("change", Some("12")), ("resync", None), ("settings", Some("12"))];
    assert_eq!(seen, expected.map(|(event, id)| (event.to_owned(), id.map(str::to_owned))));

    events.send(Err(Refusal::new(Class::Unreachable, "no_quorum", "no quorum"))).await.unwrap();
    assert_eq!(within_deadline(feed.next()).await.unwrap_err().code, "no_quorum");
    served.stop().await;
}

#[tokio::test]
async fn event_stream_ends_when_agent_stops() {
    let served = TestServer::start();
    let (_events, feed) = mpsc::channel(1);
    *served.fake.feed.lock().unwrap() = Some(feed);
    let mut feed = watch(&served, "/v1/settings/watch").await;
    served.stop().await;
    assert_eq!(within_deadline(feed.next()).await.unwrap(), None);
}

#[tokio::test]
async fn idle_event_stream_sends_keepalives() {
    let served = TestServer::start();
    let mut stream = served.connect().await;
    stream.write_all(b"GET /v1/settings/watch HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    let mut seen = Vec::new();
    within_deadline(async {
        while !String::from_utf8_lossy(&seen).contains("\n:\n") {
            let mut more = [0; 1024];
            let count = stream.read(&mut more).await.unwrap();
            assert!(count > 0, "{seen:?}");
            seen.extend_from_slice(&more[..count]);
        }
    })
    .await;
    served.stop().await;
}

#[tokio::test]
async fn refused_event_stream_request_returns_the_servers_error_code_to_the_client() {
    let served = TestServer::start();
    *served.fake.refusal.lock().unwrap() = Some(Refusal::new(Class::Refused, "no_cluster", "no site yet"));
    let refusal = within_deadline(Client::new(served.socket.clone()).feed("/v1/events")).await.unwrap_err();
    assert_eq!((refusal.class, refusal.code.as_str()), (Class::Refused, "no_cluster"));
    served.stop().await;
}
