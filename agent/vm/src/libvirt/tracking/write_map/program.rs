//! The BPF program that records writes. One instance serves all devices, since a tracepoint takes at most 64 programs.
//!
//! It runs for each request that enters the block layer, and can neither delay nor fail one. In C, it would read:
//!
//! ```c
//! if (event->rwbs[0] == 'R' || event->nr_sector == 0) return 1;
//! if (!(pages = lookup(devices, event->dev)) || !(header = lookup(pages, 0))) return 1;
//! cell = event->sector >> header->shift;
//! last = (event->sector + event->nr_sector - 1) >> header->shift;
//! if (last - cell > 64) {
//!     cell = (cell >> 6) + header->fine_cells;
//!     last = (last >> 6) + header->fine_cells;
//! }
//! for (step = 0; step <= 64; step++, cell++) {
//!     if (!(page = lookup(pages, 1 + cell / 512))) return 1;
//!     page[cell % 512] = header->sectors + 1;
//!     if (cell >= last) { atomic_add(&header->sectors, event->nr_sector); return 1; }
//! }
//! return 1;
//! ```
//!
//! A request is counted only once all its cells are set, so a failure shows as a difference from the kernel's count.

use std::collections::BTreeMap;

/// Each page of a device's array has 2^this cells of 64 bits.
pub(super) const PAGE_SHIFT: i32 = 9;
/// A coarse cell covers 2^this fine ones. Such cells keep the loop short for a discard, which can have 4 GiB.
pub(super) const COARSE_SHIFT: i32 = 6;
/// The words of the first page: the sectors written, the binary logarithm of a fine cell's sectors, and the number of
/// fine cells, which the coarse ones follow.
pub(super) const SECTORS: usize = 0;
pub(super) const SHIFT: usize = 1;
pub(super) const FINE_CELLS: usize = 2;

// The operation codes, from the kernel's `Documentation/bpf/standardization/instruction-set.rst`.
const LOAD_8: u8 = 0x71;
const LOAD_32: u8 = 0x61;
const LOAD_64: u8 = 0x79;
const LOAD_CONSTANT: u8 = 0x18;
const STORE_32: u8 = 0x63;
const STORE_64: u8 = 0x7b;
const ATOMIC_ADD: u8 = 0xdb;
const ADD: u8 = 0x07;
const SUBTRACT: u8 = 0x17;
const AND: u8 = 0x57;
const SHIFT_LEFT: u8 = 0x67;
const SHIFT_RIGHT: u8 = 0x77;
const MOVE: u8 = 0xb7;
const IF_EQUAL: u8 = 0x15;
const IF_LESS: u8 = 0xa5;
const IF_AT_MOST: u8 = 0xb5;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;
/// Makes an operation take a register instead of a constant.
const BY_REGISTER: u8 = 0x08;
/// As the source register of [`LOAD_CONSTANT`]: the constant is the file descriptor of a map.
const MAP_DESCRIPTOR: u8 = 1;
/// The number of the helper `bpf_map_lookup_elem`.
const LOOKUP: i32 = 1;

// The registers. A call takes `A` and `B`, destroys them, and returns `RESULT`.
const RESULT: u8 = 0;
const A: u8 = 1;
const B: u8 = 2;
const PAGES: u8 = 6;
const CELL: u8 = 7;
const LAST: u8 = 8;
const STEP: u8 = 9;
const STACK: u8 = 10;
// The variables on the stack.
const KEY: i16 = -4;
const HEADER: i16 = -16;
const LENGTH: i16 = -24;

/// The offsets of the fields of the tracepoint `block_bio_queue`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fields {
    device: i16,
    sector: i16,
    length: i16,
    operation: i16,
}

impl Fields {
    /// Reads the tracepoint's `format` file. Returns `None` unless each field has the expected size.
    pub(super) fn parse(format: &str) -> Option<Self> {
        let offset = |name: &str, size: &str| {
            let line = format.lines().find(|line| line.contains(name) && line.contains(size))?;
            line.split_once("offset:")?.1.split(';').next()?.parse().ok()
        };
        Some(Self {
            device: offset(" dev;", "size:4;")?,
            sector: offset(" sector;", "size:8;")?,
            length: offset(" nr_sector;", "size:4;")?,
            operation: offset("char rwbs[", "size:")?,
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Label {
    SetCell,
    NextCell,
    Fine,
    End,
}

#[derive(Default)]
struct Assembler {
    code: Vec<[u8; 8]>,
    labels: BTreeMap<Label, usize>,
    jumps: Vec<(usize, Label)>,
}

impl Assembler {
    fn emit(&mut self, operation: u8, to: u8, from: u8, offset: i16, constant: i32) {
        let registers = if cfg!(target_endian = "little") { from << 4 | to } else { to << 4 | from };
        let ([offset_0, offset_1], [c0, c1, c2, c3]) = (offset.to_ne_bytes(), constant.to_ne_bytes());
        self.code.push([operation, registers, offset_0, offset_1, c0, c1, c2, c3]);
    }

    fn constant(&mut self, operation: u8, to: u8, constant: i32) {
        self.emit(operation, to, 0, 0, constant);
    }

    fn register(&mut self, operation: u8, to: u8, from: u8) {
        self.emit(operation | BY_REGISTER, to, from, 0, 0);
    }

    /// Loads `to` from the address `from + offset`, or stores `from` at the address `to + offset`.
    fn memory(&mut self, operation: u8, to: u8, from: u8, offset: i16) {
        self.emit(operation, to, from, offset, 0);
    }

    fn jump(&mut self, condition: u8, left: u8, right: u8, constant: i32, label: Label) {
        self.jumps.push((self.code.len(), label));
        self.emit(condition, left, right, 0, constant);
    }

    fn label(&mut self, label: Label) {
        self.labels.insert(label, self.code.len());
    }

    /// Looks up the key `B` in the map `A`, and ends the program if there is no value.
    fn look_up(&mut self) {
        self.memory(STORE_32, STACK, B, KEY);
        self.register(MOVE, B, STACK);
        self.constant(ADD, B, KEY.into());
        self.constant(CALL, 0, LOOKUP);
        self.jump(IF_EQUAL, RESULT, 0, 0, Label::End);
    }

    /// Returns 1, because 0 would hide the event from other users of the tracepoint.
    fn exit(&mut self) {
        self.constant(MOVE, RESULT, 1);
        self.constant(EXIT, 0, 0);
    }

    fn finish(mut self) -> Vec<[u8; 8]> {
        for (position, label) in self.jumps {
            let distance = self.labels[&label] as i16 - position as i16 - 1;
            self.code[position][2..4].copy_from_slice(&distance.to_ne_bytes());
        }
        self.code
    }
}

/// Returns the program. `devices` is the file descriptor of the map from device numbers to their arrays.
pub(super) fn assemble(fields: Fields, devices: i32) -> Vec<[u8; 8]> {
    let (mut code, word) = (Assembler::default(), |number: usize| 8 * number as i16);
    // `A` starts as the event.
    code.memory(LOAD_8, B, A, fields.operation);
    code.jump(IF_EQUAL, B, 0, b'R'.into(), Label::End);
    code.memory(LOAD_32, LAST, A, fields.length);
    code.jump(IF_EQUAL, LAST, 0, 0, Label::End);
    code.memory(STORE_64, STACK, LAST, LENGTH);
    code.memory(LOAD_64, CELL, A, fields.sector);
    code.memory(LOAD_32, B, A, fields.device);
    code.emit(LOAD_CONSTANT, A, MAP_DESCRIPTOR, 0, devices);
    code.constant(0, 0, 0);
    code.look_up();
    code.register(MOVE, PAGES, RESULT);
    code.register(MOVE, A, PAGES);
    code.constant(MOVE, B, 0);
    code.look_up();
    code.memory(STORE_64, STACK, RESULT, HEADER);

    code.register(ADD, LAST, CELL);
    code.constant(SUBTRACT, LAST, 1);
    code.memory(LOAD_64, A, RESULT, word(SHIFT));
    code.register(SHIFT_RIGHT, CELL, A);
    code.register(SHIFT_RIGHT, LAST, A);
    code.register(MOVE, A, LAST);
    code.register(SUBTRACT, A, CELL);
    code.jump(IF_AT_MOST, A, 0, 1 << COARSE_SHIFT, Label::Fine);
    code.memory(LOAD_64, A, RESULT, word(FINE_CELLS));
    for cell in [CELL, LAST] {
        code.constant(SHIFT_RIGHT, cell, COARSE_SHIFT);
        code.register(ADD, cell, A);
    }
    code.label(Label::Fine);
    code.constant(MOVE, STEP, 0);

    code.label(Label::SetCell);
    code.register(MOVE, A, PAGES);
    code.register(MOVE, B, CELL);
    code.constant(SHIFT_RIGHT, B, PAGE_SHIFT);
    code.constant(ADD, B, 1);
    code.look_up();
    code.register(MOVE, A, CELL);
    code.constant(AND, A, (1 << PAGE_SHIFT) - 1);
    code.constant(SHIFT_LEFT, A, 3);
    code.register(ADD, RESULT, A);
    code.memory(LOAD_64, B, STACK, HEADER);
    code.memory(LOAD_64, A, B, word(SECTORS));
    code.constant(ADD, A, 1);
    code.memory(STORE_64, RESULT, A, 0);
    code.jump(IF_LESS | BY_REGISTER, CELL, LAST, 0, Label::NextCell);
    code.memory(LOAD_64, A, STACK, LENGTH);
    code.memory(ATOMIC_ADD, B, A, word(SECTORS));
    code.exit();

    code.label(Label::NextCell);
    code.constant(ADD, CELL, 1);
    code.constant(ADD, STEP, 1);
    code.jump(IF_AT_MOST, STEP, 0, 1 << COARSE_SHIFT, Label::SetCell);
    code.label(Label::End);
    code.exit();
    code.finish()
}
