//! Streams server-sent events, each one line of JSON, until either side closes the stream.

use std::convert::Infallible;

use axum::response::sse::{Event as Frame, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures_util::stream::{self, StreamExt};
use landfall_proto::Refusal;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, watch};

use super::limits::KEEP_ALIVE;
use crate::shapes::event::Event;
use crate::shapes::settings::SettingsEvent;
use crate::shapes::{Failure, Stream};

/// A value that can be sent as a server-sent event.
pub(super) trait StreamEvent: Serialize {
    /// Returns the event's name.
    fn name(&self) -> &'static str;
    /// Returns the position that a client has reached after this event, such as a revision or an event ID.
    fn mark(&self) -> Option<u64>;
}

impl StreamEvent for SettingsEvent {
    fn name(&self) -> &'static str {
        Self::name(self)
    }
    fn mark(&self) -> Option<u64> {
        self.completes().map(|revision| revision.number())
    }
}

impl StreamEvent for Event {
    fn name(&self) -> &'static str {
        "event"
    }
    fn mark(&self) -> Option<u64> {
        Some(self.id)
    }
}

/// Streams `events` until they end or the server stops. An error is sent as `event: error` and closes the stream.
///
/// hyper polls for an event only after sending the previous one, so at most one is buffered here. The producer of the
/// stream must bound its own queue.
pub(super) fn response<T: StreamEvent + Send + 'static>(
    events: Stream<T>,
    mut stopping: watch::Receiver<bool>,
    slot: OwnedSemaphorePermit,
) -> Response {
    let stop_signal = async move {
        // An error means that the server was dropped, which also closes the stream.
        let _ = stopping.wait_for(|stopping| *stopping).await;
    };
    let events = stream::unfold(Some((events, slot)), |state| async move {
        let (mut events, slot) = state?;
        match events.next().await? {
            Ok(event) => Some((event_frame(&event), Some((events, slot)))),
            Err(refusal) => Some((error_frame(refusal), None)),
        }
    });
    let frames = events.take_until(Box::pin(stop_signal)).map(Ok::<_, Infallible>);
    Sse::new(frames).keep_alive(KeepAlive::new().interval(KEEP_ALIVE)).into_response()
}

fn event_frame<T: StreamEvent>(event: &T) -> Frame {
    // Compact JSON contains no line breaks, so it fits in a single `data` line.
    let frame = Frame::default().event(event.name()).data(serde_json::to_string(event).unwrap_or_default());
    match event.mark() {
        Some(position) => frame.id(position.to_string()),
        None => frame,
    }
}

fn error_frame(refusal: Refusal) -> Frame {
    Frame::default().event("error").data(serde_json::to_string(&Failure::from(refusal)).unwrap_or_default())
}
