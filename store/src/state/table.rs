//! An ordered table whose copies are cheap: a copy shares every row with its original until one of them changes.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Rows by key.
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
    /// The row of `key`.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.rows.get(key).map(|row| &**row)
    }

    /// Whether `other` is a copy of this, and neither has changed since.
    pub fn is_shared(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.rows, &other.rows)
    }

    /// The keys whose rows are new, gone or changed since `before`, a copy of an earlier time. Compares no row itself:
    /// that is what makes it cheap for thousands of them.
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
            let gone = if order.is_le() { old.next() } else { None };
            let come = if order.is_ge() { new.next() } else { None };
            if !matches!((gone, come), (Some((_, gone)), Some((_, come))) if Arc::ptr_eq(gone, come)) {
                changed.extend(gone.or(come).map(|(key, _)| key.clone()));
            }
        }
    }

    /// The row of `key`, to keep.
    pub fn share(&self, key: &K) -> Option<Arc<V>> {
        self.rows.get(key).cloned()
    }

    /// Whether `key` has a row.
    pub fn contains(&self, key: &K) -> bool {
        self.rows.contains_key(key)
    }

    /// How many rows there are.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Every row, by key.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.rows.iter().map(|(key, row)| (key, &**row))
    }

    /// The rows whose keys are in `keys`, by key.
    pub fn range(&self, keys: std::ops::RangeInclusive<K>) -> impl DoubleEndedIterator<Item = (&K, &V)> {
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

    /// Removes the row of `key`.
    pub(crate) fn take(&mut self, key: &K) -> Option<Arc<V>> {
        if self.contains(key) { Arc::make_mut(&mut self.rows).remove(key) } else { None }
    }

    /// The row of `key`, to change.
    pub(crate) fn edit(&mut self, key: &K) -> Option<&mut V> {
        if !self.contains(key) {
            return None;
        }
        Arc::make_mut(&mut self.rows).get_mut(key).map(Arc::make_mut)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn exactly_the_rows_that_are_new_or_gone_or_changed_have_changed(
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
            // A row that was put is another one, even with the same content.
            let differs = |key: &u8| before.contains(key) || table.contains(key);
            let expected: BTreeSet<u8> = touched.into_iter().filter(differs).collect();
            prop_assert_eq!(table.changed_since(&before), expected);
            prop_assert!(table.changed_since(&table.clone()).is_empty());
        }
    }
}
