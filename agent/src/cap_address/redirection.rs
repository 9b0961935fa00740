//! Redirects and mirrors frames between interfaces. Uses rtnetlink to configure the `ingress` qdisc, the `u32` filter
//! and the `mirred` action; see tc(8).

use std::io;

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REQUEST};
use netlink_packet_route::tc::{
    TcAction, TcActionAttribute, TcActionGeneric, TcActionMirror, TcActionMirrorOption, TcActionOption, TcActionType,
    TcAttribute, TcFilterU32, TcFilterU32Option, TcHandle, TcMessage, TcMirror, TcMirrorActionType, TcOption, TcU32Key,
    TcU32Selector, TcU32SelectorFlags,
};
use nix::libc;

use super::kernel::Rtnetlink;

const CHANGE_FLAGS: u16 = NLM_F_REQUEST | NLM_F_ACK;
const ADD_FLAGS: u16 = CHANGE_FLAGS | NLM_F_CREATE | NLM_F_EXCL;

/// The parent of the filters for incoming frames, under either hook (`ingress` or `clsact`).
const INGRESS_PARENT: TcHandle = TcHandle::new(u16::MAX, TcHandle::MIN_INGRESS);

/// A `u32` filter that selects incoming frames.
#[derive(Clone, Copy, Debug)]
pub struct FrameFilter {
    /// The filter's priority, which must be unique on the interface.
    pub priority: u16,
    /// The EtherType to match.
    pub protocol: u16,
    /// The 32-bit words to match, as (offset from the end of the Ethernet header, mask, value).
    pub keys: &'static [(i32, u32, u32)],
}

impl Rtnetlink {
    /// Adds the ingress hook to the interface `index`; returns whether it was missing.
    pub fn add_ingress(&mut self, index: u32) -> io::Result<bool> {
        let mut message = tc_message(index);
        (message.header.handle, message.header.parent) = (TcHandle::new(u16::MAX, 0), TcHandle::INGRESS);
        message.attributes.push(TcAttribute::Kind("ingress".to_owned()));
        match self.request(libc::RTM_NEWQDISC, ADD_FLAGS, &message, |_, _| {}) {
            Err(error) if error.raw_os_error() == Some(libc::EEXIST) => Ok(false),
            done => done.map(|()| true),
        }
    }

    /// Removes the ingress qdisc from the interface `index`, unless it still has filters.
    pub fn remove_ingress(&mut self, index: u32) -> io::Result<()> {
        let mut message = tc_message(index);
        message.header.parent = INGRESS_PARENT;
        let mut filters = 0;
        self.request(libc::RTM_GETTFILTER, NLM_F_REQUEST | NLM_F_DUMP, &message, |_, _| filters += 1)?;
        message.header.parent = TcHandle::INGRESS;
        if filters == 0 { self.request(libc::RTM_DELQDISC, CHANGE_FLAGS, &message, |_, _| {}) } else { Ok(()) }
    }

    /// Redirects matching frames that arrive on the interface `from` to the egress of the interface `to`.
    pub fn add_redirect(&mut self, frames: &FrameFilter, from: u32, to: u32) -> io::Result<()> {
        self.add_mirred_filter(frames, from, to, (TcMirrorActionType::EgressRedir, TcActionType::Stolen))
    }

    /// Mirrors matching frames that arrive on the interface `from` to the egress of the interface `to`. Later filters
    /// see the frames unchanged.
    pub fn add_mirror(&mut self, frames: &FrameFilter, from: u32, to: u32) -> io::Result<()> {
        self.add_mirred_filter(frames, from, to, (TcMirrorActionType::EgressMirror, TcActionType::Unspec))
    }

    /// Removes a filter added by [`Rtnetlink::add_mirror`], even by an earlier process. Returns false if there was none.
    pub fn remove_mirror(&mut self, frames: &FrameFilter, from: u32) -> io::Result<bool> {
        match self.request(libc::RTM_DELTFILTER, CHANGE_FLAGS, &filter_message(frames, from), |_, _| {}) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EINVAL | libc::ENODEV)) => Ok(false),
            done => done.map(|()| true),
        }
    }

    fn add_mirred_filter(
        &mut self,
        frames: &FrameFilter,
        from: u32,
        to: u32,
        (mode, verdict): (TcMirrorActionType, TcActionType),
    ) -> io::Result<()> {
        let mut generic = TcActionGeneric::default();
        generic.action = verdict;
        let target = TcMirror::new(generic, mode, to);
        let mut action = TcAction::default();
        action.attributes = vec![
            TcActionAttribute::Kind(TcActionMirror::KIND.to_owned()),
            TcActionAttribute::Options(vec![TcActionOption::Mirror(TcActionMirrorOption::Params(target))]),
        ];
        let mut selector = TcU32Selector::default();
        selector.flags = TcU32SelectorFlags::Terminal;
        selector.keys = frames.keys.iter().map(|word| u32_key(*word)).collect();
        let options = [TcFilterU32Option::Selector(selector), TcFilterU32Option::Action(vec![action])];
        let mut message = filter_message(frames, from);
        message.attributes = vec![
            TcAttribute::Kind(TcFilterU32::KIND.to_owned()),
            TcAttribute::Options(options.map(TcOption::U32).to_vec()),
        ];
        self.request(libc::RTM_NEWTFILTER, ADD_FLAGS, &message, |_, _| {})
    }
}

fn tc_message(index: u32) -> TcMessage {
    TcMessage::with_index(index.cast_signed())
}

/// Builds the message that identifies the filter `frames` on the interface `index`.
fn filter_message(frames: &FrameFilter, index: u32) -> TcMessage {
    let mut message = tc_message(index);
    message.header.parent = INGRESS_PARENT;
    message.header.info = u32::from(frames.priority) << 16 | u32::from(frames.protocol.to_be());
    message
}

fn u32_key((offset, mask, value): (i32, u32, u32)) -> TcU32Key {
    let mut key = TcU32Key::default();
    (key.off, key.mask, key.val) = (offset, mask, value);
    key
}
