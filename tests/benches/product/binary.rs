//! The size of the binary.

use landfall_kit::table::{Row, Unit};

use super::stage::LANDFALL;

/// The program that `cargo build --release` makes: built quickly, not small.
pub fn rows() -> Vec<Row> {
    let bytes = std::fs::metadata(LANDFALL).expect("a built program").len();
    let size = bytes as f64 / 1e6;
    vec![Row::figure("the program", Unit::Megabytes, size)]
}
