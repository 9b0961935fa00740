//! Finds the leaves in which a disk differs from the holder's open point: sections first, then their pages and leaves.

use landfall_proto::id::DiskTarget;
use landfall_proto::message::rounds::{HASHES, RoundAnswer, RoundRequest};
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::image::regions::SECTION_BYTES;
use crate::image::tree::{self, LEAF_BYTES};
use crate::image::{HashIndex, zeroes};

/// How many requests for hashes are under way at a time.
const QUESTIONS: usize = 64;

/// How many leaves are: 16 MiB, so that a slow line hardly waits for an answer.
const LEAVES: usize = 256;

/// The host that has the VM's points.
pub trait Holder {
    /// One answer for each request. A refusal among them is the error.
    fn ask(&mut self, requests: Vec<RoundRequest>) -> Result<Vec<RoundAnswer>, Refusal>;

    /// Whether it wants the size of an upload beforehand.
    fn sizes_uploads(&self) -> bool {
        false
    }

    /// The same for one.
    fn ask_one(&mut self, request: RoundRequest) -> Result<RoundAnswer, Refusal> {
        self.ask(vec![request])?.pop().ok_or_else(unexpected)
    }
}

pub(super) fn unexpected() -> Refusal {
    Refusal::new(Class::Failed, codes::PROTOCOL, "the other site's response does not match the request")
}

/// Takes leaves that differ, in order. `false` ends the comparison.
pub(super) type Each<'a> = &'a mut dyn FnMut(&mut dyn Holder, &[u64]) -> Result<bool, Refusal>;

/// One disk that is compared.
pub(super) struct Comparing<'a> {
    pub(super) target: &'a DiskTarget,
    pub(super) index: &'a HashIndex,
    /// Where the comparison ends. An image may be larger than the disk of the point.
    pub(super) bytes: u64,
    /// Whether all before this offset has been dealt with.
    pub(super) is_done: &'a dyn Fn(u64) -> bool,
}

impl<'a> Comparing<'a> {
    /// Compares all that `index` covers.
    pub(super) fn whole(target: &'a DiskTarget, index: &'a HashIndex) -> Self {
        Self { target, index, bytes: index.disk_bytes(), is_done: &|_| false }
    }

    /// Returns whether it has reached the end of the disk.
    pub(super) fn run(&self, holder: &mut dyn Holder, each: Each<'_>) -> Result<bool, Refusal> {
        let above: Vec<u64> = (0..self.index.disk_bytes().div_ceil(HASHES * SECTION_BYTES)).collect();
        self.descend(holder, SECTION_BYTES, &above, each)
    }

    /// Compares the nodes of `node_bytes` below these `parents`.
    fn descend(
        &self,
        holder: &mut dyn Holder,
        node_bytes: u64,
        parents: &[u64],
        each: Each<'_>,
    ) -> Result<bool, Refusal> {
        for parents in parents.chunks(QUESTIONS) {
            for nodes in self.differing(holder, node_bytes, parents)?.chunks(LEAVES) {
                let goes_on = match node_bytes {
                    LEAF_BYTES => each(holder, nodes)?,
                    _ => self.descend(holder, node_bytes / HASHES, nodes, each)?,
                };
                if !goes_on {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn differing(&self, holder: &mut dyn Holder, node_bytes: u64, parents: &[u64]) -> Result<Vec<u64>, Refusal> {
        let disk_bytes = self.index.disk_bytes();
        let question =
            |parent: &u64| RoundRequest::Hashes { disk: self.target.clone(), node_bytes, first: parent * HASHES };
        let mut differing = Vec::new();
        for (parent, answer) in parents.iter().zip(holder.ask(parents.iter().map(question).collect())?) {
            let RoundAnswer::Hashes(theirs) = answer else { return Err(unexpected()) };
            let mut theirs = theirs.into_iter();
            let first = parent * HASHES;
            for (node, ours) in (first..).zip(self.index.node_hashes(node_bytes, first, HASHES as u32)?) {
                // An overlay shows zeroes where its base ends.
                let other = theirs.next().unwrap_or_else(|| zeroes::node(disk_bytes, node_bytes, node));
                let end = node * node_bytes + tree::node_length(disk_bytes, node_bytes, node);
                differing
                    .extend((ours != other && node * node_bytes < self.bytes && !(self.is_done)(end)).then_some(node));
            }
        }
        Ok(differing)
    }
}
