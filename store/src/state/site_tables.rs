//! A macro that generates each site table's field and snapshot encoding, so that no table is left out of snapshots.

use landfall_proto::id::Fqdn;
use landfall_proto::model::SiteRun;

use super::Table;

/// A collection that is stored in a snapshot as a sequence of rows.
pub(super) trait Rows {
    type Row;

    fn to_rows(&self) -> impl Iterator<Item = Self::Row>;
    fn take_row(&mut self, row: Self::Row);
}

impl<K: Ord + Clone, V: Clone> Rows for Table<K, V> {
    type Row = (K, V);

    fn to_rows(&self) -> impl Iterator<Item = (K, V)> {
        self.iter().map(|(key, value)| (key.clone(), value.clone()))
    }

    fn take_row(&mut self, (key, value): (K, V)) {
        self.put(key, value);
    }
}

impl<T: Clone> Rows for Option<T> {
    type Row = T;

    fn to_rows(&self) -> impl Iterator<Item = T> {
        self.iter().cloned()
    }

    fn take_row(&mut self, row: T) {
        *self = Some(row);
    }
}

/// Runs by peer. Snapshots omit the key, because each run contains its peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RunsByPeer(pub Table<Fqdn, SiteRun>);

impl Rows for RunsByPeer {
    type Row = SiteRun;

    fn to_rows(&self) -> impl Iterator<Item = SiteRun> {
        self.0.values().cloned()
    }

    fn take_row(&mut self, run: SiteRun) {
        self.0.put(run.peer.clone(), run);
    }
}

/// Declares each table with its number in snapshots. A table that the oldest live version lacks also names its level.
macro_rules! site_tables {
    ($($(#[$doc:meta])* $number:literal $(, level $level:literal)?: $visibility:vis $name:ident: $table:ty,)*) => {
        /// The site-wide tables of the committed state.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct SiteState {
            $($(#[$doc])* $visibility $name: $table,)*
        }

        /// One row of a snapshot.
        #[allow(non_camel_case_types, reason = "each has the name of its table")]
        pub(super) enum SiteRow {
            $($name(Box<<$table as Rows>::Row>),)*
        }

        impl SiteState {
            pub(super) fn rows(&self) -> impl Iterator<Item = SiteRow> {
                let tables: Vec<Box<dyn Iterator<Item = SiteRow> + '_>> =
                    vec![$(Box::new(self.$name.to_rows().map(|row| SiteRow::$name(Box::new(row)))),)*];
                tables.into_iter().flatten()
            }

            pub(super) fn take_row(&mut self, row: SiteRow) {
                match row {
                    $(SiteRow::$name(row) => self.$name.take_row(*row),)*
                }
            }
        }

        impl Serialize for SiteRow {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                match self {
                    $(Self::$name(row) => {
                        to.serialize_newtype_variant("SiteRow", $number, stringify!($name), &(Form::<{ 0 $(+ $level)? }>, row))
                    })*
                }
            }
        }

        struct RowVisitor;

        impl<'de> serde::de::Visitor<'de> for RowVisitor {
            type Value = SiteRow;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a row of the site's state")
            }

            #[deny(unreachable_patterns, reason = "no two tables have one number")]
            fn visit_enum<A: serde::de::EnumAccess<'de>>(self, row: A) -> Result<SiteRow, A::Error> {
                use serde::de::VariantAccess;
                let (number, rest) = row.variant::<u32>()?;
                match number {
                    $($number => rest.newtype_variant().map(|(Form::<{ 0 $(+ $level)? }>, row)| SiteRow::$name(row)),)*
                    _ => Err(serde::de::Error::custom(format!("no table has the number {number}"))),
                }
            }
        }

        impl<'de> Deserialize<'de> for SiteRow {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                from.deserialize_enum("SiteRow", &[$(stringify!($name)),*], RowVisitor)
            }
        }
    };
}
pub(super) use site_tables;
