//! The nouns of the command line: for each its verbs, their requests, and the text form of the answers.

pub(super) mod authorization;
pub(super) mod broker;
pub(super) mod cluster;
pub(super) mod config;
pub(super) mod doctor;
pub(super) mod event;
pub(super) mod failover;
pub(super) mod network;
pub(super) mod node;
pub(super) mod peer;
pub(super) mod point;
pub(super) mod seed;
pub(super) mod settings;
pub(super) mod storage;
pub(super) mod token;
pub(super) mod vm;
mod vm_text;
