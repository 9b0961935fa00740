//! Compresses extents and encodes them as frames on the reader thread, so that the session only has to write them.

use bytes::Bytes;
use landfall_proto::alpn::Alpn;
use landfall_proto::message::data::DataRequest;
use landfall_proto::{Class, Refusal, frame};
use landfall_replica::image::{ChangeSetReader, extent};
use landfall_replica::pack::{Carried, Packer};
use landfall_store::settings::Compression;

use crate::codes;

/// The maximum size of a frame, excluding its extent's data.
const FRAME_OVERHEAD_BYTES: usize = 128;

/// An extent encoded as a frame.
#[derive(Clone, Debug)]
pub struct EncodedExtent {
    /// The bytes to write to the stream.
    pub frame: Bytes,
    /// The uncompressed size of the extent's data. A run of zeroes counts as 0.
    pub data_bytes: u64,
}

/// Encodes spooled extents as frames.
pub struct ExtentEncoder {
    packer: Packer,
}

impl ExtentEncoder {
    /// Creates an encoder for one pass over a spool.
    pub fn new(compression: Compression) -> Self {
        Self { packer: Packer::new(compression) }
    }

    /// Reads and encodes the next extent of `spool`, or returns `None` at the end. Performs blocking I/O.
    pub fn encode_next(&mut self, spool: &mut ChangeSetReader) -> Result<Option<EncodedExtent>, Refusal> {
        let Some(extent) = spool.next_carried()? else { return Ok(None) };
        let (data_bytes, carried) = match extent {
            Carried::Plain(extent) => (extent::data_length(&extent), self.packer.pack(extent)),
            Carried::Packed(packed) => (packed.length.into(), Carried::Packed(packed)),
        };
        let expected = FRAME_OVERHEAD_BYTES
            + if let Carried::Packed(packed) = &carried { packed.frame.len() } else { data_bytes as usize };
        let request = match carried {
            Carried::Plain(extent) => DataRequest::Extent(extent),
            Carried::Packed(packed) => DataRequest::ExtentPacked(packed),
        };
        let frame = frame::encode_about(expected, &request, Alpn::Data.frame_max()).map_err(|error| {
            Refusal::new(Class::Failed, codes::BAD_EXTENT, format!("cannot encode disk data for sending: {error}"))
                .remedy(
                    "Landfall retries automatically; if this persists, see `journalctl -u landfall` on the VM's host",
                )
        })?;
        if let DataRequest::Extent(extent) = request {
            spool.reuse(extent);
        }
        Ok(Some(EncodedExtent { frame: frame.into(), data_bytes }))
    }
}
