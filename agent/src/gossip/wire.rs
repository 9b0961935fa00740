//! A bounds-checked parser and an encoder for chitchat's wire format.
//!
//! chitchat's decoder trusts its input: it creates state for every node in a message, and asserts on values that the
//! sender controls. Messages are therefore parsed here first, and only the part that the [`sieve`](super::sieve)
//! accepts is re-encoded for chitchat. The format is that of chitchat 0.11.2, so that version is pinned.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// One generation of a node.
pub use chitchat::ChitchatId;

use landfall_replica::pack;

/// The maximum size of a message's deltas after decompression: 2 KiB per member of the largest cluster.
const NEWS_MAX_BYTES: usize = 256 * 1024;

/// The maximum size of a block of deltas, whose length field has two bytes.
const BLOCK_MAX_BYTES: usize = u16::MAX as usize;

/// The magic number and format version at the start of every message.
const PREAMBLE: [u8; 3] = [0x53, 0xb0, 0];

/// The maximum length of a node id or cluster name.
const NAME_MAX_BYTES: usize = 255;

/// The position of a message in chitchat's three-way exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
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
    pub collected: u64,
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
pub struct News {
    /// The node and its generation.
    pub id: ChitchatId,
    /// Deletions before this version have been garbage-collected and are no longer sent.
    pub collected: u64,
    /// The delta contains the changes after this version.
    pub from: u64,
    /// The changed values.
    pub values: Vec<Value>,
}

/// A parsed chitchat message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The message type.
    pub step: Step,
    /// The sender's knowledge about each node. Empty in an `Ack`.
    pub digest: Vec<NodeDigest>,
    /// The changes that the receiver lacks. Empty in a `Syn`.
    pub news: Vec<News>,
    /// The cluster name. Set only in a `Syn`.
    pub cluster: String,
}

impl Message {
    /// Parses a message, or returns `None` if it is invalid or exceeds a limit. Skips entries that have a version but
    /// no value, which Landfall never sends.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        let mut bytes = Bytes(bytes.strip_prefix(&PREAMBLE)?);
        let step = match bytes.byte()? {
            0 => Step::Syn,
            1 => Step::SynAck,
            2 => Step::Ack,
            _ => return None,
        };
        let digest = if step == Step::Ack { Vec::new() } else { bytes.digest()? };
        let news = if step == Step::Syn { Vec::new() } else { news(&bytes.unpacked()?)? };
        let cluster = if step == Step::Syn { bytes.text(NAME_MAX_BYTES)? } else { String::new() };
        bytes.0.is_empty().then_some(Self { step, digest, news, cluster })
    }

    /// Encodes the message in chitchat's wire format.
    pub fn write(&self) -> Vec<u8> {
        let mut out = PREAMBLE.to_vec();
        out.push(self.step as u8);
        if self.step != Step::Ack {
            // Lists, strings and blocks have 16-bit lengths. The casts cannot truncate a message that was parsed.
            out.extend((self.digest.len() as u16).to_le_bytes());
            for known in &self.digest {
                put_id(&mut out, &known.id);
                [known.heartbeat, known.collected, known.version].iter().for_each(|n| out.extend(n.to_le_bytes()));
            }
        }
        if self.step == Step::Syn {
            put_text(&mut out, &self.cluster);
        } else {
            put_news(&mut out, &self.news);
        }
        out
    }
}

fn put_news(out: &mut Vec<u8>, news: &[News]) {
    let mut plain = Vec::new();
    for news in news {
        plain.push(0);
        put_id(&mut plain, &news.id);
        [news.collected, news.from].iter().for_each(|n| plain.extend(n.to_le_bytes()));
        for value in &news.values {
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

fn news(plain: &[u8]) -> Option<Vec<News>> {
    let mut bytes = Bytes(plain);
    let mut all: Vec<News> = Vec::new();
    while !bytes.0.is_empty() {
        match bytes.byte()? {
            0 => all.push(News {
                id: bytes.id()?,
                collected: bytes.number()?,
                from: bytes.number()?,
                values: Vec::new(),
            }),
            1 => {
                let (key, text) = (bytes.text(BLOCK_MAX_BYTES)?, bytes.text(BLOCK_MAX_BYTES)?);
                let (version, status) = (bytes.number()?, bytes.byte()?);
                all.last_mut()?.values.push(Value { key, text, version, status });
            }
            2 => drop(bytes.number()?),
            _ => return None,
        }
    }
    Some(all)
}

/// A cursor over the unparsed rest of a message.
struct Bytes<'a>(&'a [u8]);

impl<'a> Bytes<'a> {
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    fn byte(&mut self) -> Option<u8> {
        self.array().map(|[byte]| byte)
    }

    fn short(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    fn number(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn text(&mut self, most: usize) -> Option<String> {
        let length = usize::from(self.short()?);
        let text = std::str::from_utf8(self.take(length)?).ok()?;
        (length <= most).then(|| text.to_owned())
    }

    fn id(&mut self) -> Option<ChitchatId> {
        let (node, life) = (self.text(NAME_MAX_BYTES)?, self.number()?);
        let ip = match self.byte()? {
            4 => IpAddr::V4(Ipv4Addr::from(self.array::<4>()?)),
            6 => IpAddr::V6(Ipv6Addr::from(self.array::<16>()?)),
            _ => return None,
        };
        Some(ChitchatId::new(node, life, SocketAddr::new(ip, self.short()?)))
    }

    fn digest(&mut self) -> Option<Vec<NodeDigest>> {
        let count = self.short()?;
        let mut known = Vec::new();
        for _ in 0..count {
            let id = self.id()?;
            let (heartbeat, collected, version) = (self.number()?, self.number()?, self.number()?);
            known.push(NodeDigest { id, heartbeat, collected, version });
        }
        Some(known)
    }

    /// Reads, decompresses and concatenates the blocks that contain a message's deltas.
    fn unpacked(&mut self) -> Option<Vec<u8>> {
        let mut plain = Vec::new();
        loop {
            match self.byte()? {
                0 => return Some(plain),
                kind @ (1 | 2) => {
                    let length = usize::from(self.short()?);
                    let block = self.take(length)?;
                    if kind == 2 {
                        plain.extend_from_slice(block);
                    } else {
                        plain.extend(pack::unpack_block(block, BLOCK_MAX_BYTES)?);
                    }
                }
                _ => return None,
            }
            if plain.len() > NEWS_MAX_BYTES {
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
        let news = |node| News { id: id(node), collected: 0, from: 0, values: vec![value(1, "{}"), value(9, "a")] };
        let known = |node| NodeDigest { id: id(node), heartbeat: 3, collected: 0, version: 9 };
        let digest = vec![known("1"), known("200")];
        vec![
            Message { step: Step::Syn, digest: digest.clone(), news: Vec::new(), cluster: "r.test".into() },
            Message { step: Step::SynAck, digest, news: vec![news("1"), news("2")], cluster: String::new() },
            Message { step: Step::Ack, digest: Vec::new(), news: vec![news("3")], cluster: String::new() },
        ]
    }

    /// What chitchat reads of our bytes, and writes anew, is the same message: packed where that is shorter.
    #[test]
    fn chitchat_and_this_file_understand_each_other() {
        for message in messages() {
            let ours = message.write();
            assert_eq!(Message::read(&ours), Some(message.clone()));
            let theirs = ChitchatMessage::deserialize(&mut &ours[..]).expect("chitchat reads it");
            if message.step == Step::Syn {
                assert_eq!(theirs.serialize_to_vec(), ours);
            }
        }
        // A packed block, as chitchat writes them.
        let mut message = messages().remove(2);
        let text = "the same again, ".repeat(900);
        message.news[0].values.truncate(1);
        message.news[0].values[0].text = text;
        let plain = message.write();
        let mut packed = PREAMBLE.to_vec();
        let block = zstd_of(&plain[7..plain.len() - 1]);
        packed.extend([2, 1]);
        packed.extend((block.len() as u16).to_le_bytes());
        packed.extend(&block);
        packed.push(0);
        assert!(packed.len() < plain.len() / 4);
        assert_eq!(Message::read(&packed), Some(message));
        assert!(ChitchatMessage::deserialize(&mut &packed[..]).is_ok());
    }

    fn zstd_of(plain: &[u8]) -> Vec<u8> {
        zstd::bulk::compress(plain, 1).unwrap()
    }

    #[test]
    fn bytes_that_are_no_message_or_too_much_of_one_are_not_read() {
        for message in messages() {
            let good = message.write();
            (0..good.len()).for_each(|end| assert_eq!(Message::read(&good[..end]), None, "{end} of {}", good.len()));
            assert_eq!(Message::read(&[&good[..], &[0]].concat()), None, "more than a message");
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
        assert_eq!(Message::read(&bomb), None);
    }
}
