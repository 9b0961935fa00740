//! Calls between two agents' endpoints, without the agents.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use landfall_kit::sim::{SimNet, Weather};
use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::Link;
use landfall_proto::frame;

use crate::endpoints::End;
use crate::seeds::each_seed;

/// The duration of the slowest call, an export of a large recovery point.
const LONG: Duration = Duration::from_secs(600);

/// Answers each request after the number of seconds that it contains, and counts the requests.
async fn answer_late(link: Link, asked: Arc<AtomicUsize>) {
    while let Ok((mut send, mut receive)) = link.connection().accept_bi().await {
        let (asked, max) = (Arc::clone(&asked), link.alpn().frame_max());
        tokio::spawn(async move {
            let seconds = frame::receive::<u64, _>(&mut receive, max).await.unwrap();
            asked.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            // If the caller has retried, this send fails. The count reveals the retry.
            drop(frame::send(&mut send, &seconds, max).await);
            drop(send.finish());
        });
    }
}

async fn late_answers(seed: u64) -> String {
    let net = SimNet::new(seed, Weather::CALM);
    let [asker, other] = End::pair(seed, &net);
    let (asked, accepting) = (Arc::new(AtomicUsize::new(0)), other.control.clone());
    let count = Arc::clone(&asked);
    tokio::spawn(async move {
        while let Ok(link) = accepting.accept().await {
            tokio::spawn(answer_late(link, Arc::clone(&count)));
        }
    });
    let target = other.target(Alpn::Control);
    let answers = [0, 2, 5, 30, LONG.as_secs()];
    for seconds in answers {
        let answer: u64 = asker.calls.call(&target, Alpn::Control, &seconds, LONG * 2).await.unwrap();
        assert_eq!(answer, seconds);
    }
    assert_eq!(asked.load(Ordering::Relaxed), answers.len(), "each request is carried out once");
    format!("{} datagrams, {}", net.trace().count(), net.trace().digest())
}

#[test]
fn slow_request_is_executed_exactly_once() {
    each_seed("calls::slow_request_is_executed_exactly_once", 4, late_answers);
}
