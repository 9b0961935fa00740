//! The nouns of the command line: for each its verbs, their requests, and the text form of the answers.

pub(super) mod authorization;
pub(super) mod broker;
pub(super) mod check;
pub(super) mod cluster;
pub(super) mod config;
pub(super) mod config_new;
pub(super) mod doctor;
pub(super) mod event;
pub(super) mod failover;
mod failover_text;
pub(super) mod names;
pub(super) mod network;
pub(super) mod node;
pub(super) mod notify;
pub(super) mod peer;
pub(super) mod point;
pub(super) mod seed;
pub(super) mod settings;
pub(super) mod status;
pub(super) mod storage;
pub(super) mod token;
mod upgrade;
pub(super) mod vm;
mod vm_brief;
mod vm_text;
