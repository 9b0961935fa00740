//! Code that exists only for older releases, or for released API that Landfall itself no longer uses.
//!
//! The module is private: its items keep their released paths through re-exports and `impl` blocks. New code must not
//! call the unused API.
//!
//! | module | needed by |
//! |---|---|
//! | `compare` | the released module `image::compare` |
//! | `index_conversion` | senders' hash indexes that older releases wrote |
//! | `index_methods` | the released methods `HashIndex::forget` and `IndexFolder::any` |
//! | `range_lists` | the released functions `search`, `send_ranges` and `cut_end` |
//! | `retention` | the released method `ReplicaStore::retain_only` |

pub mod compare;
mod index_conversion;
mod index_methods;
pub(crate) mod range_lists;
mod retention;

#[cfg(test)]
mod tests;
