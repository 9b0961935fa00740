//! The subcommands, grouped by noun. Each module defines its verbs, sends their requests and formats the responses.

pub(super) mod authorization;
pub(super) mod broker;
pub(super) mod check;
pub(super) mod cluster;
pub(super) mod completion;
pub(super) mod config;
mod confirmation;
pub(super) mod doctor;
pub(super) mod event;
pub(super) mod failover;
pub(super) mod hops;
pub(super) mod network;
pub(super) mod node;
pub(super) mod notify;
pub(super) mod peer;
pub(super) mod point;
mod selftest;
pub(super) mod settings;
pub(super) mod site;
pub(super) mod status;
pub(super) mod storage;
pub(super) mod token;
pub(super) mod vm;
