//! Tunnels an endpoint's QUIC datagrams through TCP streams, and closes idle streams.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep};

use crate::endpoint::link::{Direction, LinkTable};
use crate::endpoint::{framing, socket};
use crate::limits::{IDLE_TIME, STREAM_ARRIVALS, STREAM_CHUNK, STREAM_FRESH, STREAM_QUEUE, STREAMS_MAX};
use crate::seam::ByteStream;

/// How often a stream checks whether it is idle.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A stream's virtual address, and complete length-prefixed datagrams received from that stream.
type ReceivedBatch = (SocketAddr, Bytes);

/// The TCP streams of one endpoint, keyed by virtual address.
#[derive(Debug)]
pub(crate) struct Streams {
    open: Mutex<BTreeMap<SocketAddr, Arc<Stream>>>,
    next_number: AtomicU32,
    received_tx: mpsc::Sender<ReceivedBatch>,
    /// The queue of received batches, and the remainder of the batch that quinn is reading.
    received_rx: Mutex<(mpsc::Receiver<ReceivedBatch>, Option<ReceivedBatch>)>,
    /// Serializes dials to the same address, so that they share a stream.
    dial_locks: Mutex<BTreeMap<SocketAddr, Weak<tokio::sync::Mutex<()>>>>,
}

#[derive(Debug)]
struct Stream {
    direction: Direction,
    queue: Mutex<Vec<u8>>,
    queued: Notify,
    /// When the last datagram arrived.
    last_received: Mutex<Instant>,
    /// When the stream last carried an authenticated connection or was reused for a dial.
    last_used: Mutex<Instant>,
}

impl Streams {
    pub(crate) fn new() -> Self {
        let (received_tx, received_rx) = mpsc::channel(STREAM_ARRIVALS);
        let received_rx = Mutex::new((received_rx, None));
        Self { open: Mutex::default(), next_number: 1.into(), received_tx, received_rx, dial_locks: Mutex::default() }
    }

    /// Returns the lock to hold while dialling `address`.
    pub(crate) fn dial_lock(&self, address: SocketAddr) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.dial_locks.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(&address).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(address, Arc::downgrade(&lock));
        lock
    }

    /// Returns the virtual address of an outbound stream to `address` that recently received data.
    pub(crate) fn reuse_stream(&self, address: SocketAddr) -> Option<SocketAddr> {
        let open = self.open.lock();
        let (virtual_address, stream) = open.iter().rev().find(|(virtual_address, stream)| {
            socket::real_address(**virtual_address) == socket::real_address(address)
                && stream.direction == Direction::Outbound
                && stream.last_received.lock().elapsed() < STREAM_FRESH
        })?;
        *stream.last_used.lock() = Instant::now();
        Some(*virtual_address)
    }

    /// Registers a stream to `remote` after the greetings. Returns `None` if too many streams are open.
    ///
    /// Otherwise returns the virtual address, and a task that forwards datagrams until the stream fails or no
    /// connection in `table` uses it.
    pub(crate) fn add(
        self: &Arc<Self>,
        tcp_stream: Box<dyn ByteStream>,
        remote: SocketAddr,
        direction: Direction,
        table: Weak<LinkTable>,
    ) -> Option<(SocketAddr, impl Future<Output = ()> + use<>)> {
        let number = NonZeroU32::new(self.next_number.fetch_add(1, Ordering::Relaxed)).unwrap_or(NonZeroU32::MAX);
        let (address, now) = (socket::virtual_address(remote, number), Instant::now());
        let (last_received, last_used) = (Mutex::new(now), Mutex::new(now));
        let stream =
            Arc::new(Stream { direction, queue: Mutex::default(), queued: Notify::new(), last_received, last_used });
        let mut open = self.open.lock();
        if open.values().filter(|stream| stream.direction == direction).count() >= STREAMS_MAX {
            return None;
        }
        open.insert(address, Arc::clone(&stream));
        let streams = Arc::clone(self);
        let task = async move {
            let (reader, writer) = tokio::io::split(tcp_stream);
            let Err(why) = tokio::select! {
                result = stream.read_loop(reader, address, &streams.received_tx) => result,
                result = stream.write_loop(writer) => result,
                result = stream.fail_when_idle(address, &table) => result,
            };
            streams.open.lock().remove(&address);
            tracing::debug!(%remote, %why, "a TCP stream closed");
        };
        Some((address, task))
    }

    /// Queues the datagrams of `transmit`, or drops them if the stream is closed or its queue is full.
    pub(crate) fn send(&self, transmit: &Transmit<'_>) {
        let Some(stream) = self.open.lock().get(&transmit.destination).cloned() else { return };
        let mut queue = stream.queue.lock();
        for datagram in transmit.contents.chunks(transmit.segment_size.unwrap_or(usize::MAX).max(1)) {
            if queue.len() + datagram.len() > STREAM_QUEUE || framing::put(datagram, &mut queue).is_err() {
                break;
            }
        }
        drop(queue);
        stream.queued.notify_one();
    }

    /// Receives one datagram into each buffer, and returns the number of buffers filled.
    pub(crate) fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<usize> {
        let (received_rx, partial) = &mut *self.received_rx.lock();
        let mut count = 0;
        while count < bufs.len().min(meta.len()) {
            let Some((addr, bytes)) = partial else {
                let Poll::Ready(Some(next)) = received_rx.poll_recv(cx) else { break };
                *partial = Some(next);
                continue;
            };
            let mut rest = &bytes[..];
            let Ok(Some(datagram)) = framing::take(&mut rest) else {
                *partial = None;
                continue;
            };
            let len = datagram.len();
            if let Some(buf) = bufs[count].get_mut(..len) {
                buf.copy_from_slice(datagram);
                meta[count] = RecvMeta { addr: *addr, len, stride: len, ecn: None, dst_ip: None };
                count += 1;
            }
            bytes.advance(bytes.len() - rest.len());
        }
        if count == 0 { Poll::Pending } else { Poll::Ready(count) }
    }
}

impl Stream {
    async fn read_loop(
        &self,
        mut reader: impl AsyncRead + Unpin,
        address: SocketAddr,
        received_tx: &mpsc::Sender<ReceivedBatch>,
    ) -> io::Result<Infallible> {
        let mut buffer = BytesMut::new();
        loop {
            if buffer.capacity() - buffer.len() < STREAM_CHUNK / 4 {
                buffer.reserve(STREAM_CHUNK);
            }
            if reader.read_buf(&mut buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let mut rest = &buffer[..];
            while framing::take(&mut rest).map_err(io::Error::other)?.is_some() {}
            let complete_len = buffer.len() - rest.len();
            if complete_len > 0 {
                *self.last_received.lock() = Instant::now();
                received_tx.send((address, buffer.split_to(complete_len).freeze())).await.map_err(io::Error::other)?;
            }
        }
    }

    async fn write_loop(&self, mut writer: impl AsyncWrite + Unpin) -> io::Result<Infallible> {
        let mut batch = Vec::new();
        loop {
            self.queued.notified().await;
            std::mem::swap(&mut batch, &mut *self.queue.lock());
            writer.write_all(&batch).await?;
            writer.flush().await?;
            batch.clear();
        }
    }

    /// Fails once the stream has had no authenticated connection for `IDLE_TIME`, regardless of traffic. If the peer
    /// has vanished, its connections time out first.
    async fn fail_when_idle(&self, address: SocketAddr, table: &Weak<LinkTable>) -> io::Result<Infallible> {
        loop {
            sleep(IDLE_CHECK_INTERVAL).await;
            let table = table.upgrade().ok_or_else(|| io::Error::other("the endpoint is closed"))?;
            if !table.links_to(address).is_empty() {
                *self.last_used.lock() = Instant::now();
            } else if self.last_used.lock().elapsed() >= IDLE_TIME {
                return Err(io::Error::other("the stream is idle"));
            }
        }
    }
}
