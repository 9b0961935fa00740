//! An ordered copy-on-write map. A clone shares each row with the original until the row is modified.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use crate::codes;

/// An ordered map that is cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table<K, V> {
    rows: Arc<BTreeMap<K, Arc<V>>>,
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Self { rows: Arc::new(BTreeMap::new()) }
    }
}

impl<K: Ord + Clone, V: Clone> Table<K, V> {
    /// Returns the row for `key`.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.rows.get(key).map(|row| &**row)
    }

    /// Returns true if `other` is a clone of this table and neither has been modified since.
    pub fn is_shared(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.rows, &other.rows)
    }

    /// Returns the keys that were added, removed or modified since the earlier clone `before`. Compares rows by
    /// pointer, so it is fast on large tables.
    pub fn changed_since(&self, before: &Self) -> BTreeSet<K> {
        let mut changed = BTreeSet::new();
        if self.is_shared(before) {
            return changed;
        }
        let (mut old, mut new) = (before.rows.iter().peekable(), self.rows.iter().peekable());
        loop {
            let order = match (old.peek(), new.peek()) {
                (None, None) => return changed,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some((old, _)), Some((new, _))) => old.cmp(new),
            };
            let old_row = if order.is_le() { old.next() } else { None };
            let new_row = if order.is_ge() { new.next() } else { None };
            if !matches!((old_row, new_row), (Some((_, old_row)), Some((_, new_row))) if Arc::ptr_eq(old_row, new_row))
            {
                changed.extend(old_row.or(new_row).map(|(key, _)| key.clone()));
            }
        }
    }

    /// Returns a shared pointer to the row for `key`.
    pub fn share(&self, key: &K) -> Option<Arc<V>> {
        self.rows.get(key).cloned()
    }

    /// Whether `key` has a row.
    pub fn contains(&self, key: &K) -> bool {
        self.rows.contains_key(key)
    }

    /// Returns the number of rows.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns true if the table has no rows.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Iterates over the keys and rows, in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.rows.iter().map(|(key, row)| (key, &**row))
    }

    /// Iterates over the rows in the range `keys`, in key order.
    pub fn range(&self, keys: impl std::ops::RangeBounds<K>) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.rows.range(keys).map(|(key, row)| (key, &**row))
    }

    /// Every key, in order.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.rows.keys()
    }

    /// Every row, in the order of keys.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.rows.values().map(|row| &**row)
    }

    /// Sets the row of `key`.
    pub(crate) fn put(&mut self, key: K, row: V) {
        Arc::make_mut(&mut self.rows).insert(key, Arc::new(row));
    }

    /// Removes and returns the row for `key`.
    pub(crate) fn take(&mut self, key: &K) -> Option<Arc<V>> {
        if self.contains(key) { Arc::make_mut(&mut self.rows).remove(key) } else { None }
    }

    /// Sets the row of `key`, or removes it if `row` is `None`.
    pub(crate) fn set(&mut self, key: K, row: Option<V>) {
        match row {
            Some(row) => self.put(key, row),
            None => drop(self.take(&key)),
        }
    }

    /// Removes and returns the row for `key` if it satisfies `matches`.
    pub(crate) fn take_if(&mut self, key: &K, matches: impl FnOnce(&V) -> bool) -> Option<Arc<V>> {
        if self.get(key).is_some_and(matches) { self.take(key) } else { None }
    }

    /// Removes the rows that satisfy `matches`.
    pub(crate) fn remove_where(&mut self, matches: impl Fn(&K, &V) -> bool) {
        if self.iter().any(|(key, row)| matches(key, row)) {
            Arc::make_mut(&mut self.rows).retain(|key, row| !matches(key, row));
        }
    }

    /// Iterates mutably over the rows that satisfy `matches`, in key order. The other rows stay shared.
    pub(crate) fn edit_where(&mut self, matches: impl Fn(&K, &V) -> bool) -> impl Iterator<Item = &mut V> {
        let has_match = self.iter().any(|(key, row)| matches(key, row));
        let rows = if has_match { Some(Arc::make_mut(&mut self.rows)) } else { None };
        rows.into_iter().flatten().filter(move |(key, row)| matches(key, row)).map(|(_, row)| Arc::make_mut(row))
    }

    /// Returns the row for `key` mutably, after adding a default one if there is none.
    pub(crate) fn edit_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        Arc::make_mut(Arc::make_mut(&mut self.rows).entry(key).or_default())
    }

    /// Returns the row for `key` mutably, cloning it first if it is shared.
    pub(crate) fn edit(&mut self, key: &K) -> Option<&mut V> {
        if !self.contains(key) {
            return None;
        }
        Arc::make_mut(&mut self.rows).get_mut(key).map(Arc::make_mut)
    }
}

/// Fails if `count` has reached `limit`. `what` names the counted items in the error.
pub(crate) fn check_limit(count: usize, limit: usize, what: &str) -> Result<(), Refusal> {
    if count < limit || planted::is(Bug::TableUnbounded) {
        return Ok(());
    }
    let message = format!("the site has reached its limit, with {count} {what}");
    Err(Refusal::new(Class::Failed, codes::TOO_MANY, message).remedy(format!("remove {what} that are not needed")))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn state_table_diff_returns_exactly_the_keys_of_added_removed_and_replaced_entries(
            first in prop::collection::btree_map(0u8..12, 0u8..3, 0..12),
            edits in prop::collection::vec((0u8..12, prop::option::of(0u8..3)), 0..8),
        ) {
            let mut table = Table::default();
            first.iter().for_each(|(key, row)| table.put(*key, *row));
            let (before, mut touched) = (table.clone(), BTreeSet::new());
            for (key, row) in edits {
                match row {
                    Some(row) => table.put(key, row),
                    None => drop(table.take(&key)),
                }
                touched.insert(key);
            }
            // A replaced row counts as changed even if its content is equal.
            let differs = |key: &u8| before.contains(key) || table.contains(key);
            let expected: BTreeSet<u8> = touched.into_iter().filter(differs).collect();
            prop_assert_eq!(table.changed_since(&before), expected);
            prop_assert!(table.changed_since(&table.clone()).is_empty());
        }
    }
}
