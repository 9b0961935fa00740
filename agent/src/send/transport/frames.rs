//! Extents as frames: packed and encoded where they are read, so that a session only has to write them.

use bytes::Bytes;
use landfall_proto::alpn::Alpn;
use landfall_proto::message::data::DataRequest;
use landfall_proto::{Class, Refusal, frame};
use landfall_replica::image::extent::Proof;
use landfall_replica::image::{ChangeSetReader, extent};
use landfall_replica::pack::{Carried, Packer};
use landfall_store::settings::Compression;

use crate::codes;

/// What a frame has beside the content of its extent, at most.
const HEAD_BYTES: usize = 128;

/// What an extent is sent for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// To fill a replica that has no point.
    Fill,
    /// As a part of a change set.
    ChangeSet,
}

/// The form in which extents travel to one holder.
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

/// One frame of content.
#[derive(Clone, Debug)]
pub struct Parcel {
    /// The frame.
    pub frame: Bytes,
    /// Bytes of raw content in it; zeroes count for none.
    pub content: u64,
}

/// Makes parcels.
pub struct Wrapper {
    packer: Packer,
    purpose: Purpose,
}

impl Wrapper {
    /// A wrapper for one pass over a disk or spool.
    pub fn new(purpose: Purpose, compression: Compression) -> Self {
        Self { packer: Packer::new(compression), purpose }
    }

    /// Makes the next extent of `spool` a frame. Blocks.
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
