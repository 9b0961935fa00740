//! A bounds-checked parser and an encoder for chitchat's wire format.
//!
//! chitchat's decoder trusts its input: it creates state for every node in a message, and asserts on values that the
//! sender controls. Messages are therefore parsed here first, and only the part that [`super::filter`]
//! accepts is re-encoded for chitchat. The format is that of chitchat 0.11.2, so that version is pinned.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// One generation of a node.
pub use chitchat::ChitchatId;

use landfall_replica::pack;

/// The maximum size of a message's deltas after decompression: 2 KiB per member of the largest cluster.
const DELTAS_MAX_BYTES: usize = 256 * 1024;

/// The maximum size of a block of deltas, whose length field has two bytes.
const BLOCK_MAX_BYTES: usize = u16::MAX as usize;

/// The magic number and format version at the start of every message.
const PREAMBLE: [u8; 3] = [0x53, 0xb0, 0];

/// The maximum length of a node id or cluster name.
const NAME_MAX_BYTES: usize = 255;

/// The position of a message in chitchat's three-way exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    /// Starts a round with the initiator's digest.
    Syn = 0,
    /// The responder's digest, and the deltas that the initiator lacks.
    SynAck = 1,
    /// Ends a round with the deltas that the responder lacks.
    Ack = 2,
}

/// A summary of the sender's knowledge about one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeDigest {
    /// The node and its generation.
    pub id: ChitchatId,
    /// The node's latest known heartbeat.
    pub heartbeat: u64,
    /// Deletions before this version have been garbage-collected and are no longer sent.
    pub last_gc_version: u64,
    /// The latest known version of the node's state.
    pub version: u64,
}

/// A versioned key-value pair in a node's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The key.
    pub key: String,
    /// The value.
    pub text: String,
    /// The version at which the value was set.
    pub version: u64,
    /// Zero for a live value. Any other status marks the value for deletion.
    pub status: u8,
}

/// The changes to one node's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeDelta {
    /// The node and its generation.
    pub id: ChitchatId,
    /// Deletions before this version have been garbage-collected and are no longer sent.
    pub last_gc_version: u64,
    /// The delta contains the changes after this version.
    pub from_version: u64,
    /// The changed values.
    pub values: Vec<Value>,
}

/// A parsed chitchat message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The message type.
    pub kind: MessageKind,
    /// The sender's knowledge about each node. Empty in an `Ack`.
    pub digest: Vec<NodeDigest>,
    /// The changes that the receiver lacks. Empty in a `Syn`.
    pub deltas: Vec<NodeDelta>,
    /// The cluster name. Set only in a `Syn`.
    pub cluster: String,
}

impl Message {
    /// Parses a message, or returns `None` if it is invalid or exceeds a limit. Skips entries that have a version but
    /// no value, which Landfall never sends.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut bytes = ByteReader(bytes.strip_prefix(&PREAMBLE)?);
        let kind = match bytes.read_u8()? {
            0 => MessageKind::Syn,
            1 => MessageKind::SynAck,
            2 => MessageKind::Ack,
            _ => return None,
        };
        let digest = if kind == MessageKind::Ack { Vec::new() } else { bytes.read_digest()? };
        let deltas = if kind == MessageKind::Syn { Vec::new() } else { parse_deltas(&bytes.read_blocks()?)? };
        let cluster = if kind == MessageKind::Syn { bytes.read_string(NAME_MAX_BYTES)? } else { String::new() };
        bytes.0.is_empty().then_some(Self { kind, digest, deltas, cluster })
    }

    /// Encodes the message in chitchat's wire format.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = PREAMBLE.to_vec();
        out.push(self.kind as u8);
        if self.kind != MessageKind::Ack {
            // Lists, strings and blocks have 16-bit lengths. The casts cannot truncate a message that was parsed.
            out.extend((self.digest.len() as u16).to_le_bytes());
            for entry in &self.digest {
                put_id(&mut out, &entry.id);
                [entry.heartbeat, entry.last_gc_version, entry.version]
                    .iter()
                    .for_each(|n| out.extend(n.to_le_bytes()));
            }
        }
        if self.kind == MessageKind::Syn {
            put_text(&mut out, &self.cluster);
        } else {
            put_deltas(&mut out, &self.deltas);
        }
        out
    }
}

fn put_deltas(out: &mut Vec<u8>, deltas: &[NodeDelta]) {
    let mut plain = Vec::new();
    for delta in deltas {
        plain.push(0);
        put_id(&mut plain, &delta.id);
        [delta.last_gc_version, delta.from_version].iter().for_each(|n| plain.extend(n.to_le_bytes()));
        for value in &delta.values {
            plain.push(1);
            put_text(&mut plain, &value.key);
            put_text(&mut plain, &value.text);
            plain.extend(value.version.to_le_bytes());
            plain.push(value.status);
        }
    }
    for block in plain.chunks(BLOCK_MAX_BYTES) {
        out.push(2);
        out.extend((block.len() as u16).to_le_bytes());
        out.extend(block);
    }
    out.push(0);
}

fn put_id(out: &mut Vec<u8>, id: &ChitchatId) {
    put_text(out, &id.node_id);
    out.extend(id.generation_id.to_le_bytes());
    match id.gossip_advertise_addr.ip() {
        IpAddr::V4(ip) => {
            out.push(4);
            out.extend(ip.octets());
        }
        IpAddr::V6(ip) => {
            out.push(6);
            out.extend(ip.octets());
        }
    }
    out.extend(id.gossip_advertise_addr.port().to_le_bytes());
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    out.extend((text.len() as u16).to_le_bytes());
    out.extend(text.as_bytes());
}

fn parse_deltas(plain: &[u8]) -> Option<Vec<NodeDelta>> {
    let mut bytes = ByteReader(plain);
    let mut deltas: Vec<NodeDelta> = Vec::new();
    while !bytes.0.is_empty() {
        match bytes.read_u8()? {
            0 => deltas.push(NodeDelta {
                id: bytes.read_id()?,
                last_gc_version: bytes.read_u64()?,
                from_version: bytes.read_u64()?,
                values: Vec::new(),
            }),
            1 => {
                let (key, text) = (bytes.read_string(BLOCK_MAX_BYTES)?, bytes.read_string(BLOCK_MAX_BYTES)?);
                let (version, status) = (bytes.read_u64()?, bytes.read_u8()?);
                deltas.last_mut()?.values.push(Value { key, text, version, status });
            }
            2 => drop(bytes.read_u64()?),
            _ => return None,
        }
    }
    Some(deltas)
}

/// A cursor over the unparsed rest of a message.
struct ByteReader<'a>(&'a [u8]);

impl<'a> ByteReader<'a> {
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    fn read_array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    fn read_u8(&mut self) -> Option<u8> {
        self.read_array().map(|[byte]| byte)
    }

    fn read_u16(&mut self) -> Option<u16> {
        self.read_array().map(u16::from_le_bytes)
    }

    fn read_u64(&mut self) -> Option<u64> {
        self.read_array().map(u64::from_le_bytes)
    }

    fn read_string(&mut self, max_bytes: usize) -> Option<String> {
        let length = usize::from(self.read_u16()?);
        let text = std::str::from_utf8(self.take(length)?).ok()?;
        (length <= max_bytes).then(|| text.to_owned())
    }

    fn read_id(&mut self) -> Option<ChitchatId> {
        let (node, generation) = (self.read_string(NAME_MAX_BYTES)?, self.read_u64()?);
        let ip = match self.read_u8()? {
            4 => IpAddr::V4(Ipv4Addr::from(self.read_array::<4>()?)),
            6 => IpAddr::V6(Ipv6Addr::from(self.read_array::<16>()?)),
            _ => return None,
        };
        Some(ChitchatId::new(node, generation, SocketAddr::new(ip, self.read_u16()?)))
    }

    fn read_digest(&mut self) -> Option<Vec<NodeDigest>> {
        let count = self.read_u16()?;
        let mut entries = Vec::new();
        for _ in 0..count {
            let id = self.read_id()?;
            let (heartbeat, last_gc_version, version) = (self.read_u64()?, self.read_u64()?, self.read_u64()?);
            entries.push(NodeDigest { id, heartbeat, last_gc_version, version });
        }
        Some(entries)
    }

    /// Reads, decompresses and concatenates the blocks that contain a message's deltas.
    fn read_blocks(&mut self) -> Option<Vec<u8>> {
        let mut plain = Vec::new();
        loop {
            match self.read_u8()? {
                0 => return Some(plain),
                kind @ (1 | 2) => {
                    let length = usize::from(self.read_u16()?);
                    let block = self.take(length)?;
                    if kind == 2 {
                        plain.extend_from_slice(block);
                    } else {
                        plain.extend(pack::unpack_block(block, BLOCK_MAX_BYTES)?);
                    }
                }
                _ => return None,
            }
            if plain.len() > DELTAS_MAX_BYTES {
                return None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use chitchat::{ChitchatMessage, Deserializable, Serializable};

    use super::*;

    fn id(node: &str) -> ChitchatId {
        ChitchatId::new(node, 7, "[fd00::1]:7443".parse().unwrap())
    }

    fn messages() -> Vec<Message> {
        let value = |version, text: &str| Value { key: "facts".into(), text: text.into(), version, status: 0 };
        let news = |node| NodeDelta {
            id: id(node),
            last_gc_version: 0,
            from_version: 0,
            values: vec![value(1, "{}"), value(9, "a")],
        };
        let known = |node| NodeDigest { id: id(node), heartbeat: 3, last_gc_version: 0, version: 9 };
        let digest = vec![known("1"), known("200")];
        vec![
            Message { kind: MessageKind::Syn, digest: digest.clone(), deltas: Vec::new(), cluster: "r.test".into() },
            Message { kind: MessageKind::SynAck, digest, deltas: vec![news("1"), news("2")], cluster: String::new() },
            Message { kind: MessageKind::Ack, digest: Vec::new(), deltas: vec![news("3")], cluster: String::new() },
        ]
    }

    /// Chitchat decodes our encoding, and we decode its compressed blocks.
    #[test]
    fn gossip_encoding_is_compatible_with_the_chitchat_crate() {
        for message in messages() {
            let ours = message.encode();
            assert_eq!(Message::decode(&ours), Some(message.clone()));
            let theirs = ChitchatMessage::deserialize(&mut &ours[..]).expect("chitchat reads it");
            if message.kind == MessageKind::Syn {
                assert_eq!(theirs.serialize_to_vec(), ours);
            }
        }
        // A packed block, as chitchat writes them.
        let mut message = messages().remove(2);
        let text = "the same again, ".repeat(900);
        message.deltas[0].values.truncate(1);
        message.deltas[0].values[0].text = text;
        let plain = message.encode();
        let mut packed = PREAMBLE.to_vec();
        let block = zstd_of(&plain[7..plain.len() - 1]);
        packed.extend([2, 1]);
        packed.extend((block.len() as u16).to_le_bytes());
        packed.extend(&block);
        packed.push(0);
        assert!(packed.len() < plain.len() / 4);
        assert_eq!(Message::decode(&packed), Some(message));
        assert!(ChitchatMessage::deserialize(&mut &packed[..]).is_ok());
    }

    fn zstd_of(plain: &[u8]) -> Vec<u8> {
        zstd::bulk::compress(plain, 1).unwrap()
    }

    #[test]
    fn truncated_or_oversize_gossip_message_is_not_decoded() {
        for message in messages() {
            let good = message.encode();
            (0..good.len()).for_each(|end| assert_eq!(Message::decode(&good[..end]), None, "{end} of {}", good.len()));
            assert_eq!(Message::decode(&[&good[..], &[0]].concat()), None, "more than a message");
        }
        // Sixty kilobytes that would unpack to sixteen times what is allowed.
        let block = zstd_of(&vec![0; BLOCK_MAX_BYTES]);
        let mut bomb = [&PREAMBLE[..], &[2]].concat();
        for _ in 0..64 {
            bomb.push(1);
            bomb.extend((block.len() as u16).to_le_bytes());
            bomb.extend(&block);
        }
        bomb.push(0);
        assert_eq!(Message::decode(&bomb), None);
    }
}
