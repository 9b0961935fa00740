//! The guest's program: `writer DISK...` checks the records on its disks, and then writes new ones to each disk in
//! turn, bypassing all caches. It prints its progress once a second.

mod records;

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::time::{Duration, Instant};

/// `O_DIRECT` and `O_DSYNC`: a write is on the disk when it returns.
const PAST_CACHES: i32 = 0o40000 | 0o10000;
/// The pause between records, which leaves CPU time for other work.
const PAUSE: Duration = Duration::from_millis(5);

/// Direct I/O needs block-aligned memory.
#[repr(align(4096))]
struct Aligned([u8; records::BLOCK]);

fn main() -> Result<(), String> {
    let paths: Vec<String> = std::env::args().skip(1).collect();
    let newest = paths.iter().map(|path| {
        let disk = File::open(path).map_err(|fault| format!("{path}: {fault}"))?;
        records::newest(|block, place| disk.read_exact_at(block, place)).map_err(|fault| format!("{path}: {fault}"))
    });
    let begun = records::instant(&newest.collect::<Result<Vec<u64>, _>>()?)?;
    println!("RECORDS whole up to {begun}");

    let open = |path: &String| {
        let disk = OpenOptions::new().write(true).custom_flags(PAST_CACHES).open(path);
        disk.map_err(|fault| format!("{path}: {fault}"))
    };
    let disks: Vec<File> = paths.iter().map(open).collect::<Result<_, _>>()?;
    let mut block = Aligned([0; records::BLOCK]);
    // The kernel passes this variable on from its command line.
    let pause = if std::env::var_os("WRITER_BUSY").is_some() { Duration::ZERO } else { PAUSE };
    // Write the last record again, because some disks may lack it.
    let (mut told, mut longest) = (Instant::now(), Duration::ZERO);
    for number in begun.max(1).. {
        let before = Instant::now();
        records::fill(&mut block.0, number);
        for disk in &disks {
            disk.write_all_at(&block.0, records::place(number)).map_err(|fault| format!("record {number}: {fault}"))?;
        }
        longest = longest.max(before.elapsed());
        if told.elapsed() >= Duration::from_secs(1) {
            println!("RECORDS begun at {begun}, now {number}, longest {} ms", longest.as_millis());
            (told, longest) = (Instant::now(), Duration::ZERO);
        }
        // A guest without disks for records must be idle, so that twenty of them fit on two cores.
        std::thread::sleep(if disks.is_empty() { Duration::from_secs(1) } else { pause });
    }
    Ok(())
}
