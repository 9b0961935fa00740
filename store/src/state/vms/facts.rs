//! How a fact about a VM is declared, and what follows from its declaration.

use std::fmt::Debug;
use std::ops::Bound;

use landfall_proto::id::{DiskTarget, Fqdn, MemberId, NodeName, VmId};

use crate::state::table::Table;

/// How long a fact lasts at most.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifetime {
    /// Until the VM is neither a primary nor a replica here. A reversal keeps the fact.
    Replication,
    /// Until the VM's replication ends, or is reversed.
    Direction,
    /// Like `Replication`, but also while the VM has left this site, its home, and may return.
    Home,
    /// Until the end of one failover to this site. A restore ends that failover, and begins another.
    Failover,
    /// Until the VM is no longer failed over to this site, through any number of restores.
    Outage,
    /// Until the replica's points are gone, or are numbered anew.
    Points,
    /// Until a command of its own deletes it, which may be after the replication has ended.
    Resolved,
    /// Until it expires, or its table is full. It outlasts the replication, as the replica's files do.
    Pruned,
    /// Until the matter is settled with another site. It outlasts even a self-test, of which nothing else remains.
    OtherSite,
}

/// A table whose keys name a VM.
pub(crate) trait VmTable {
    fn forget(&mut self, vm: VmId);
    fn describe(&self, vm: VmId) -> Vec<Box<dyn Debug + '_>>;
}

impl<V: Clone + Debug> VmTable for Table<VmId, V> {
    fn forget(&mut self, vm: VmId) {
        self.take(&vm);
    }

    fn describe(&self, vm: VmId) -> Vec<Box<dyn Debug + '_>> {
        Vec::from_iter(self.get(&vm).map(|row| Box::new(row) as _))
    }
}

/// The second part of a key, in a table with several rows for each VM.
pub(crate) trait SubKey: Ord + Clone + Debug {
    /// The lowest value, which spares a search of the whole table.
    const MIN: Option<Self> = None;
}

impl SubKey for u64 {
    const MIN: Option<Self> = Some(0);
}

impl SubKey for String {
    const MIN: Option<Self> = Some(Self::new());
}

impl SubKey for Fqdn {}
impl SubKey for NodeName {}

impl<K: SubKey, V: Clone + Debug> VmTable for Table<(VmId, K), V> {
    fn forget(&mut self, vm: VmId) {
        let keys: Vec<_> = rows_of(self, vm).map(|(key, _)| (vm, key.clone())).collect();
        keys.iter().for_each(|key| _ = self.take(key));
    }

    fn describe(&self, vm: VmId) -> Vec<Box<dyn Debug + '_>> {
        rows_of(self, vm).map(|row| Box::new(row) as _).collect()
    }
}

impl<V: Clone + Debug> VmTable for Table<(MemberId, VmId, DiskTarget), V> {
    fn forget(&mut self, vm: VmId) {
        self.remove_where(|key, _| key.1 == vm);
    }

    fn describe(&self, vm: VmId) -> Vec<Box<dyn Debug + '_>> {
        self.iter().filter(|(key, _)| key.1 == vm).map(|row| Box::new(row) as _).collect()
    }
}

/// Returns the rows of `vm`, with the second part of their keys.
pub(crate) fn rows_of<K: SubKey, V: Clone>(table: &Table<(VmId, K), V>, vm: VmId) -> impl Iterator<Item = (&K, &V)> {
    let first = K::MIN.map_or(Bound::Unbounded, |key| Bound::Included((vm, key)));
    let rows = table.range((first, Bound::Unbounded)).skip_while(move |(key, _)| key.0 < vm);
    rows.map_while(move |((id, key), row)| (*id == vm).then_some((key, row)))
}

/// What the record makes of a VM's row, or of its absence.
pub(crate) trait FromRow<'a, V> {
    fn from_row(row: Option<&'a V>) -> Self;
}

impl<'a, V> FromRow<'a, V> for Option<&'a V> {
    fn from_row(row: Self) -> Self {
        row
    }
}

impl<V: Copy> FromRow<'_, V> for Option<V> {
    fn from_row(row: Option<&V>) -> Self {
        row.copied()
    }
}

impl<'a, V> FromRow<'a, Vec<V>> for &'a [V] {
    fn from_row(row: Option<&'a Vec<V>>) -> Self {
        row.map_or(&[], Vec::as_slice)
    }
}

impl FromRow<'_, ()> for bool {
    fn from_row(row: Option<&()>) -> Self {
        row.is_some()
    }
}

/// Declares the facts about VMs, each as `LIFETIME: table: TYPE = TAG => method: RESULT;`.
///
/// The tables make up `Vms`, and snapshots store them. `Vms::forget` deletes a VM's rows by their lifetime. The method of
/// `VmRecord` reads the VM's row, and is left out for a table with several. The record's `Debug` output has all rows.
macro_rules! facts {
    ($($group:ident {
        $($(#[$doc:meta])* $lifetime:ident: $table:ident: $type:ty = $tag:literal $(as $layout:ident)? $(level $level:literal)? $(=> $method:ident: $result:ty)?;)*
    })*) => {
        crate::state::part::part! {
            /// The facts about all VMs, with one table for each fact. [`VmRecord`] shows those of one VM.
            pub struct Vms {
                $($($(#[$doc])* pub $table: $type = $tag $(as $layout)? $(level $level)?,)*)*
            }
        }

        impl Vms {
            /// Deletes the facts about `vm` whose lifetime `has_ended`.
            pub(crate) fn forget_where(&mut self, vm: VmId, has_ended: impl Fn(Lifetime) -> bool) {
                $($(if has_ended(Lifetime::$lifetime) {
                    VmTable::forget(&mut self.$table, vm);
                })*)*
            }
        }

        impl<'a> VmRecord<'a> {
            $($($(
                #[doc = concat!("Returns the VM's row in [`Vms::", stringify!($table), "`].")]
                pub fn $method(self) -> $result {
                    FromRow::from_row(self.vms.$table.get(&self.id))
                }
            )?)*)*
        }

        impl std::fmt::Debug for VmRecord<'_> {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                let mut record = f.debug_struct("VmRecord");
                record.field("id", &self.id);
                $($(for row in self.vms.$table.describe(self.id) {
                    record.field(concat!(stringify!($group), ".", stringify!($table)), &row);
                })*)*
                record.finish()
            }
        }
    };
}
pub(crate) use facts;
