//! Declares a part of the state, and derives from that how snapshots store it.
//!
//! Each row of a snapshot has the *tag* of its table, which never changes and is never used again. All parts share
//! the tags, and a new table takes one above the highest.

use landfall_proto::codec;
use landfall_proto::level::Form;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::rows::{RowError, RowWriter};
use crate::state::table::Table;

/// The tags from this number on are stored as two bytes: `NESTED_PREFIX`, and the rest of the number.
const NESTED_TAGS: u8 = 100;
const NESTED_PREFIX: u8 = 33;

/// A collection that snapshots store as a sequence of rows.
pub(crate) trait Rows<Layout = Pairs> {
    type Row: DeserializeOwned;

    fn rows(&self) -> impl Iterator<Item = impl Serialize>;
    fn load(&mut self, row: Self::Row);
}

/// The usual layout of a row: its key, and its value.
pub(crate) struct Pairs;

/// The layout of a row whose value contains its key.
pub(crate) struct ByValue;

/// A value that contains its key.
pub(crate) trait Keyed<K> {
    fn key(&self) -> K;
}

impl<K: Ord + Clone + Serialize + DeserializeOwned, V: Clone + Serialize + DeserializeOwned> Rows for Table<K, V> {
    type Row = (K, V);

    fn rows(&self) -> impl Iterator<Item = impl Serialize> {
        self.iter()
    }

    fn load(&mut self, (key, value): (K, V)) {
        self.put(key, value);
    }
}

impl<K: Ord + Clone, V: Keyed<K> + Clone + Serialize + DeserializeOwned> Rows<ByValue> for Table<K, V> {
    type Row = V;

    fn rows(&self) -> impl Iterator<Item = impl Serialize> {
        self.values()
    }

    fn load(&mut self, value: V) {
        self.put(value.key(), value);
    }
}

impl<T: Serialize + DeserializeOwned> Rows for Option<T> {
    type Row = T;

    fn rows(&self) -> impl Iterator<Item = impl Serialize> {
        self.iter()
    }

    fn load(&mut self, row: T) {
        *self = Some(row);
    }
}

/// Appends `row` of the table `tag`, which hosts can read from `LEVEL` on.
pub(crate) fn write_row<const LEVEL: u8>(to: &mut RowWriter, tag: u8, row: impl Serialize) -> Result<(), RowError> {
    let mut bytes = codec::encode(&(Form::<LEVEL>, row))?;
    bytes.splice(1..1, tag.checked_sub(NESTED_TAGS).map_or(vec![tag], |rest| vec![NESTED_PREFIX, rest]));
    to.push_raw(&bytes)
}

/// Splits a stored row into its tag and an encoded value, which begins with the row's level.
pub(crate) fn split_row(bytes: &[u8]) -> Result<(u8, Vec<u8>), RowError> {
    match bytes {
        [level, NESTED_PREFIX, tag, body @ ..] => Ok((tag.saturating_add(NESTED_TAGS), [&[*level], body].concat())),
        [level, tag @ ..NESTED_PREFIX, body @ ..] => Ok((*tag, [&[*level], body].concat())),
        _ => Err(RowError::Short),
    }
}

/// Declares a struct. `= TAG` after a field stores it in snapshots, and `level N` says which level introduced it.
macro_rules! part {
    ($(#[$doc:meta])* pub struct $part:ident {
        $($(#[$field_doc:meta])* $visibility:vis $name:ident: $table:ty $(= $tag:literal $(as $layout:ident)? $(level $level:literal)?)?,)*
    }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct $part {
            $($(#[$field_doc])* $visibility $name: $table,)*
        }

        impl $part {
            pub(crate) fn write_rows(&self, to: &mut crate::rows::RowWriter) -> Result<(), crate::rows::RowError> {
                $($(for row in <$table as crate::state::part::Rows<$($layout)?>>::rows(&self.$name) {
                    crate::state::part::write_row::<{ 0 $(+ $level)? }>(to, $tag, row)?;
                })?)*
                Ok(())
            }

            /// Loads the encoded `row`. Returns false if `tag` belongs to another part.
            #[deny(unreachable_patterns, reason = "no two tables have one tag")]
            pub(crate) fn load_row(&mut self, tag: u8, row: &[u8]) -> Result<bool, crate::rows::RowError> {
                match tag {
                    $($($tag => {
                        let (landfall_proto::level::Form::<{ 0 $(+ $level)? }>, row) = landfall_proto::codec::decode(row)?;
                        <$table as crate::state::part::Rows<$($layout)?>>::load(&mut self.$name, row);
                    })?)*
                    _ => return Ok(false),
                }
                Ok(true)
            }

            #[cfg(test)]
            pub(crate) const TAGS: &[u8] = &[$($($tag,)?)*];
        }
    };
}
pub(crate) use part;
