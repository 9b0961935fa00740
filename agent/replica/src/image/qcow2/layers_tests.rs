//! qcow2 images from QEMU's own tools read as the guest sees them, and file names written by a guest are never
//! followed.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use crate::image::test_disk::read_all;
use crate::image::*;
use landfall_kit::content::{random_bytes, with_qemu_img};

struct Tools<'a>(&'a Path, &'a Path);

impl Tools<'_> {
    fn run(&self, program: &Path, args: &[&str]) {
        let output = Command::new(program).current_dir(self.1).args(args).output().unwrap();
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    }

    fn img(&self, args: &[&str]) {
        self.run(self.0, args);
    }

    fn write(&self, image: &str, commands: &[&str]) {
        let args = ["-f", "qcow2", image].into_iter().chain(commands.iter().flat_map(|command| ["-c", command]));
        self.run(Path::new("qemu-io"), &args.collect::<Vec<_>>());
    }

    /// Asserts that `image` reads as QEMU reads it.
    fn check(&self, image: &str) {
        self.img(&["convert", "-U", "-f", "qcow2", "-O", "raw", image, "expected"]);
        let expected = std::fs::read(self.1.join("expected")).unwrap();
        let path = self.1.join(image);
        let spec =
            Image { target: "vda".parse().unwrap(), path, format: ImageFormat::Qcow2, bytes: expected.len() as u64 };
        let source = Source::open(&spec).unwrap_or_else(|refusal| panic!("{image}: {refusal}"));
        assert!(read_all(&source) == expected, "{image}");
        // Read in unaligned pieces.
        let mut piece = vec![1; 77_777];
        for at in (0..expected.len() - piece.len()).step_by(311_113) {
            source.read_at(at as u64, &mut piece).unwrap();
            assert!(piece == expected[at..at + piece.len()], "{image} at {at}");
        }
    }
}

fn with_tools(what: &str, test: impl FnOnce(&Tools<'_>)) {
    with_qemu_img(what, |qemu_img| {
        let folder = tempfile::tempdir().unwrap();
        test(&Tools(qemu_img, folder.path()));
    });
}

#[test]
fn every_kind_of_qcow2_image_reads_as_qemu_reads_it() {
    with_tools("kinds of qcow2 images", |tools| {
        let mut content = random_bytes(6 << 20, 5);
        content[1 << 20..3 << 20].fill(0);
        content[4 << 20..5 << 20].fill(3);
        std::fs::write(tools.1.join("seed"), content).unwrap();
        for (name, options, packed) in [
            ("v2", "compat=0.10,cluster_size=512", false),
            ("large", "cluster_size=2M", false),
            ("parts", "extended_l2=on,cluster_size=128k", false),
            ("metadata", "preallocation=metadata", false),
            ("deflate", "cluster_size=64k", true),
            ("deflate-large", "cluster_size=2M", true),
            ("zstd", "compression_type=zstd", true),
            ("zstd-parts", "compression_type=zstd,extended_l2=on", true),
        ] {
            let packed = if packed { &["-c"][..] } else { &[] };
            let args = [&["convert"], packed, &["-f", "raw", "-O", "qcow2", "-o", options, "seed", name]].concat();
            tools.img(&args);
            tools.write(name, &["write -P 7 1500k 10k", "write -z 5100k 200k", "discard 256k 300k"]);
            tools.check(name);
            // A larger overlay with data of its own.
            let above = format!("{name}-above");
            let options = if name.contains("parts") { "extended_l2=on" } else { "cluster_size=4k" };
            tools.img(&["create", "-q", "-f", "qcow2", "-o", options, "-F", "qcow2", "-b", name, &above, "9M"]);
            tools.write(&above, &["write -P 9 2000k 6k", "write -z 4100k 70k", "write -P 5 7M 1k"]);
            tools.check(&above);
        }
    });
}

#[test]
fn qcow2_image_with_dirty_refcount_flag_is_readable() {
    with_tools("images that are in use", |tools| {
        tools.img(&["create", "-q", "-f", "qcow2", "-o", "lazy_refcounts=on", "disk", "8M"]);
        tools.write("disk", &["write -P 5 1M 300k"]);
        tools.img(&["convert", "-f", "qcow2", "-O", "raw", "disk", "before"]);
        // The dirty flag, which QEMU sets at the first write and clears when the VM stops.
        let file = OpenOptions::new().write(true).open(tools.1.join("disk")).unwrap();
        file.write_all_at(&[1], 79).unwrap();
        let (target, path) = ("vda".parse().unwrap(), tools.1.join("disk"));
        let source = Source::open(&Image { target, path, format: ImageFormat::Qcow2, bytes: 8 << 20 }).unwrap();
        assert!(read_all(&source) == std::fs::read(tools.1.join("before")).unwrap());
    });
}

#[test]
fn qcow2_backing_file_path_is_followed_but_json_pseudo_filename_is_refused() {
    with_tools("names of bases", |tools| {
        std::fs::write(tools.1.join("seed"), random_bytes(2 << 20, 5)).unwrap();
        tools.img(&["convert", "-f", "raw", "-O", "qcow2", "seed", "base é.qcow2"]);
        let absolute = format!("file:{}/base é.qcow2", tools.1.display());
        for (name, base) in [("relative", "base é.qcow2"), ("protocol", &absolute)] {
            tools.img(&["create", "-q", "-f", "qcow2", "-F", "qcow2", "-b", base, name]);
            tools.check(name);
        }
        let options = format!(
            "json:{{\"driver\":\"qcow2\",\"file\":{{\"driver\":\"file\",\"filename\":\"{}\"}}}}",
            &absolute[5..]
        );
        tools.img(&["create", "-q", "-f", "qcow2", "-F", "qcow2", "-b", &options, "json"]);
        let refusal = qcow2::chain(&tools.1.join("json")).unwrap_err();
        assert!(refusal.message.contains("not a file path"), "{refusal}");
        assert!(refusal.remedy.unwrap().contains("qemu-img convert -f qcow2 -O qcow2 '"));
    });
}

#[test]
fn qcow2_header_written_by_guest_into_raw_backing_file_is_not_followed() {
    with_tools("bases that a guest has written", |tools| {
        std::fs::write(tools.1.join("secret"), vec![7; 1 << 20]).unwrap();
        tools.img(&["create", "-q", "-f", "qcow2", "-F", "raw", "-b", "secret", "written", "1M"]);
        std::fs::rename(tools.1.join("written"), tools.1.join("disk.raw")).unwrap();
        // An administrator's overlay that states the format of its backing file.
        tools.img(&["create", "-q", "-f", "qcow2", "-F", "raw", "-b", "disk.raw", "stated"]);
        tools.check("stated");
        // An overlay without a backing format, as older tools created them.
        tools.img(&["create", "-q", "-f", "qcow2", "-F", "qcow2", "-b", "disk.raw", "silent", "1M"]);
        let bytes = std::fs::read(tools.1.join("silent")).unwrap();
        let at = bytes.windows(4).position(|word| word == [0xe2, 0x79, 0x2a, 0xca]).unwrap();
        let file = OpenOptions::new().write(true).open(tools.1.join("silent")).unwrap();
        file.write_all_at(&[0x11], at as u64).unwrap();
        let refusal = qcow2::chain(&tools.1.join("silent")).unwrap_err();
        assert!(refusal.message.contains("does not state the format"), "{refusal}");
        assert!(refusal.remedy.unwrap().contains("qemu-img rebase -u -f qcow2 -F qcow2 -b '"));
    });
}
