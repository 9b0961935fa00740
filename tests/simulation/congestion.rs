//! Congestion control on the data port, with endpoints but no agents, over a link with delay and loss.

use std::time::Duration;

use landfall_kit::sim::{SimNet, Weather};
use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::Link;

use crate::endpoints::End;
use crate::seeds::each_seed;

/// A round-trip time of 40 ms.
const FAR: Weather = Weather { delay: Duration::from_millis(20), ..Weather::CALM };

/// Opens a data connection. A task at the other end reads each stream and replies with its length.
async fn connect([sender, receiver]: &[End; 2]) -> Link {
    let accepting = receiver.data.clone();
    tokio::spawn(async move {
        let link = accepting.accept().await.unwrap();
        while let Ok((mut send, mut receive)) = link.connection().accept_bi().await {
            let mut length = 0;
            while let Some(chunk) = receive.read_chunk(usize::MAX, true).await.unwrap() {
                length += chunk.bytes.len() as u64;
            }
            send.write_all(&length.to_le_bytes()).await.unwrap();
            send.finish().unwrap();
        }
    });
    sender.data.dial(&receiver.target(Alpn::Data), Alpn::Data).await.unwrap()
}

/// Sends `bytes` bytes, and waits until they have arrived.
async fn carry(link: &Link, bytes: usize) {
    let (mut send, mut receive) = link.connection().open_bi().await.unwrap();
    send.write_all(&vec![7; bytes]).await.unwrap();
    send.finish().unwrap();
    assert_eq!(receive.read_to_end(8).await.unwrap(), (bytes as u64).to_le_bytes());
}

async fn over_a_lossy_link(seed: u64) -> String {
    const BYTES: usize = 16 << 20;
    let net = SimNet::new(seed, Weather { loss: 0.01, ..FAR });
    let ends = End::pair(seed, &net);
    let link = connect(&ends).await;
    let begun = tokio::time::Instant::now();
    carry(&link, BYTES).await;
    let took = begun.elapsed();
    // A sender that halves its window at each loss reaches only 4 Mbit/s here, and needs half a minute.
    assert!(took < Duration::from_secs(3), "16 MiB took {took:?}");
    format!("{took:?}, {}", net.trace().digest())
}

#[test]
fn throughput_stays_high_with_one_percent_packet_loss() {
    each_seed("congestion::throughput_stays_high_with_one_percent_packet_loss", 2, over_a_lossy_link);
}

async fn small_change_sets(seed: u64) -> String {
    const BYTES: usize = 20_000;
    let net = SimNet::new(seed, FAR);
    let ends = End::pair(seed, &net);
    let link = connect(&ends).await;
    for _ in 0..3000 {
        carry(&link, BYTES).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let window = link.connection().stats().path.cwnd;
    assert!(window < 1 << 20, "a connection that had {BYTES} bytes in flight may send {window} at once");
    format!("{window}, {}", net.trace().digest())
}

#[test]
fn congestion_window_stays_small_on_mostly_idle_connection() {
    each_seed("congestion::congestion_window_stays_small_on_mostly_idle_connection", 1, small_change_sets);
}
