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

use crate::endpoint::link::{Direction, Table};
use crate::endpoint::{framing, socket};
use crate::limits::{IDLE_TIME, STREAM_ARRIVALS, STREAM_CHUNK, STREAM_FRESH, STREAM_QUEUE, STREAMS_MAX};
use crate::seam::ByteStream;

/// How often a stream checks whether it is idle.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// A stream's virtual address, and complete length-prefixed datagrams received from that stream.
type Arrival = (SocketAddr, Bytes);

/// The TCP streams of one endpoint, keyed by virtual address.
#[derive(Debug)]
pub(crate) struct Streams {
    open: Mutex<BTreeMap<SocketAddr, Arc<Stream>>>,
    numbers: AtomicU32,
    arrive: mpsc::Sender<Arrival>,
    /// The queue of received batches, and the remainder of the batch that quinn is reading.
    arrived: Mutex<(mpsc::Receiver<Arrival>, Option<Arrival>)>,
    /// Serializes dials to the same address, so that they share a stream.
    turns: Mutex<BTreeMap<SocketAddr, Weak<tokio::sync::Mutex<()>>>>,
}

#[derive(Debug)]
struct Stream {
    direction: Direction,
    queue: Mutex<Vec<u8>>,
    queued: Notify,
    /// When the last datagram arrived.
    heard: Mutex<Instant>,
    /// When the stream last carried an authenticated connection or was reused for a dial.
    needed: Mutex<Instant>,
}

impl Streams {
    pub(crate) fn new() -> Self {
        let (arrive, arrived) = mpsc::channel(STREAM_ARRIVALS);
        let arrived = Mutex::new((arrived, None));
        Self { open: Mutex::default(), numbers: 1.into(), arrive, arrived, turns: Mutex::default() }
    }

    /// Returns the lock to hold while dialling `address`.
    pub(crate) fn turn(&self, address: SocketAddr) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.turns.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(&address).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(address, Arc::downgrade(&turn));
        turn
    }

    /// Returns the virtual address of an outbound stream to `address` that recently received data.
    pub(crate) fn reuse(&self, address: SocketAddr) -> Option<SocketAddr> {
        let open = self.open.lock();
        let (made_up, stream) = open.iter().rev().find(|(made_up, stream)| {
            socket::real(**made_up) == socket::real(address)
                && stream.direction == Direction::Outbound
                && stream.heard.lock().elapsed() < STREAM_FRESH
        })?;
        *stream.needed.lock() = Instant::now();
        Some(*made_up)
    }

    /// Registers a stream to `remote` after the greetings. Returns `None` if too many streams are open.
    ///
    /// Otherwise returns the virtual address, and a task that forwards datagrams until the stream fails or no
    /// connection in `table` uses it.
    pub(crate) fn add(
        self: &Arc<Self>,
        bytes: Box<dyn ByteStream>,
        remote: SocketAddr,
        direction: Direction,
        table: Weak<Table>,
    ) -> Option<(SocketAddr, impl Future<Output = ()> + use<>)> {
        let number = NonZeroU32::new(self.numbers.fetch_add(1, Ordering::Relaxed)).unwrap_or(NonZeroU32::MAX);
        let (address, now) = (socket::made_up(remote, number), Instant::now());
        let (heard, needed) = (Mutex::new(now), Mutex::new(now));
        let stream = Arc::new(Stream { direction, queue: Mutex::default(), queued: Notify::new(), heard, needed });
        let mut open = self.open.lock();
        if open.values().filter(|stream| stream.direction == direction).count() >= STREAMS_MAX {
            return None;
        }
        open.insert(address, Arc::clone(&stream));
        let streams = Arc::clone(self);
        let task = async move {
            let (from, to) = tokio::io::split(bytes);
            let Err(why) = tokio::select! {
                ended = stream.read(from, address, &streams.arrive) => ended,
                ended = stream.write(to) => ended,
                ended = stream.watch(address, &table) => ended,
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
        let (arrived, begun) = &mut *self.arrived.lock();
        let mut count = 0;
        while count < bufs.len().min(meta.len()) {
            let Some((addr, bytes)) = begun else {
                let Poll::Ready(Some(next)) = arrived.poll_recv(cx) else { break };
                *begun = Some(next);
                continue;
            };
            let mut rest = &bytes[..];
            let Ok(Some(datagram)) = framing::take(&mut rest) else {
                *begun = None;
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
    async fn read(
        &self,
        mut from: impl AsyncRead + Unpin,
        address: SocketAddr,
        arrive: &mpsc::Sender<Arrival>,
    ) -> io::Result<Infallible> {
        let mut buffer = BytesMut::new();
        loop {
            if buffer.capacity() - buffer.len() < STREAM_CHUNK / 4 {
                buffer.reserve(STREAM_CHUNK);
            }
            if from.read_buf(&mut buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let mut rest = &buffer[..];
            while framing::take(&mut rest).map_err(io::Error::other)?.is_some() {}
            let whole = buffer.len() - rest.len();
            if whole > 0 {
                *self.heard.lock() = Instant::now();
                arrive.send((address, buffer.split_to(whole).freeze())).await.map_err(io::Error::other)?;
            }
        }
    }

    async fn write(&self, mut to: impl AsyncWrite + Unpin) -> io::Result<Infallible> {
        let mut batch = Vec::new();
        loop {
            self.queued.notified().await;
            std::mem::swap(&mut batch, &mut *self.queue.lock());
            to.write_all(&batch).await?;
            to.flush().await?;
            batch.clear();
        }
    }

    /// Fails once the stream has had no authenticated connection for `IDLE_TIME`, regardless of traffic. If the peer
    /// has vanished, its connections time out first.
    async fn watch(&self, address: SocketAddr, table: &Weak<Table>) -> io::Result<Infallible> {
        loop {
            sleep(CHECK_EVERY).await;
            let table = table.upgrade().ok_or_else(|| io::Error::other("the endpoint is closed"))?;
            if !table.with(address).is_empty() {
                *self.needed.lock() = Instant::now();
            } else if self.needed.lock().elapsed() >= IDLE_TIME {
                return Err(io::Error::other("the stream is idle"));
            }
        }
    }
}
