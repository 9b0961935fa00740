//! Compresses extents and encodes them as frames on the reader thread, so that the session only has to write them.

use bytes::Bytes;
use landfall_proto::alpn::Alpn;
use landfall_proto::message::data::DataRequest;
use landfall_proto::{Class, Refusal, frame};
use landfall_replica::image::extent::Proof;
use landfall_replica::image::{ChangeSetReader, extent};
use landfall_replica::pack::{Carried, Packer};
use landfall_store::settings::Compression;

use crate::codes;

/// The maximum size of a frame, excluding its extent's data.
const HEAD_BYTES: usize = 128;

/// The kind of request in which an extent is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Fills a replica that has no recovery point yet, on a host too old to accept parts.
    Fill,
    /// Belongs to a change set.
    ChangeSet,
}

/// How extents are hashed and compressed for a replica host.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Packaging {
    pub proof: Proof,
    pub compression: Compression,
}

impl Default for Packaging {
    fn default() -> Self {
        Self { proof: Proof::Bytes, compression: Compression::Off }
    }
}

/// An extent encoded as a frame.
#[derive(Clone, Debug)]
pub struct Parcel {
    /// The bytes to write to the stream.
    pub frame: Bytes,
    /// The uncompressed size of the extent's data. A run of zeroes counts as 0.
    pub content: u64,
}

/// Encodes spooled extents as frames.
pub struct Wrapper {
    packer: Packer,
    purpose: Purpose,
}

impl Wrapper {
    /// Creates an encoder for one pass over a spool.
    pub fn new(purpose: Purpose, compression: Compression) -> Self {
        Self { packer: Packer::new(compression), purpose }
    }

    /// Reads and encodes the next extent of `spool`, or returns `None` at the end. Performs blocking I/O.
    pub fn wrap_next(&mut self, spool: &mut ChangeSetReader) -> Result<Option<Parcel>, Refusal> {
        let Some(extent) = spool.next_carried()? else { return Ok(None) };
        let (content, carried) = match extent {
            Carried::Plain(extent) => (extent::data_length(&extent), self.packer.pack(extent)),
            Carried::Packed(packed) => (packed.length.into(), Carried::Packed(packed)),
        };
        let expected =
            HEAD_BYTES + if let Carried::Packed(packed) = &carried { packed.frame.len() } else { content as usize };
        let request = match (self.purpose, carried) {
            (Purpose::Fill, Carried::Plain(extent)) => DataRequest::Fill(extent),
            (Purpose::Fill, Carried::Packed(packed)) => DataRequest::FillPacked(packed),
            (Purpose::ChangeSet, Carried::Plain(extent)) => DataRequest::Extent(extent),
            (Purpose::ChangeSet, Carried::Packed(packed)) => DataRequest::ExtentPacked(packed),
        };
        let frame = frame::encode_about(expected, &request, Alpn::Data.frame_max()).map_err(|error| {
            Refusal::new(Class::Failed, codes::BAD_EXTENT, format!("cannot encode disk data for sending: {error}"))
        })?;
        if let DataRequest::Extent(extent) = request {
            spool.reuse(extent);
        }
        Ok(Some(Parcel { frame: frame.into(), content }))
    }
}
