//! The messages of all protocols. They are encoded by [`crate::codec`] and framed by [`crate::frame`].
//!
//! Unless a module says otherwise, each request uses its own bidirectional stream, with one frame in each direction.

pub mod admission;
pub mod broker;
pub mod ca;
pub mod control;
mod cycle;
pub mod data;
pub mod difference;
pub mod faults;
pub mod index;
pub mod join;
pub mod leaves;
mod local;
pub mod part;
pub mod pass;
pub mod point;
pub mod reach;
pub mod reading;
pub mod rewind;
pub mod rounds;
pub mod site;
pub mod space;
mod statistics;
pub mod traffic;
pub mod write_map;
