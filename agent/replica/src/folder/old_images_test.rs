use std::fs;
use std::os::unix::fs::FileExt;

use super::super::test_primary::{Primary, VM};
use super::*;
use crate::image::ImageFormat;

const LEFT_BY: PromotionId = PromotionId(7);

/// The disk of the newest point, as a raw image in a new folder.
fn exported(store: &mut ReplicaStore, folder: &std::path::Path) -> Image {
    let point = store.pin(None).unwrap();
    let (path, disk) = (point.export(folder, &mut |_| Ok(())).unwrap().files.remove(0), &point.entry().disks[0]);
    Image { target: disk.target.clone(), path, format: ImageFormat::Raw, bytes: disk.bytes }
}

#[test]
fn an_image_is_written_again_after_a_crash_and_never_if_it_has_changed() {
    if std::process::Command::new("qemu-nbd").arg("--version").output().is_err() {
        return landfall_kit::say_skipped("old images", "it needs qemu-nbd");
    }
    let folder = tempfile::tempdir().unwrap();
    let mut primary = Primary::new(&folder.path().join("scratch"), &[1 << 20], 11);
    let mut store = ReplicaStore::open(&folder.path().join("replica"), VM).unwrap();
    let mut next = |store: &mut ReplicaStore, name: &str| {
        primary.write();
        primary.replicate(store).unwrap();
        exported(store, &folder.path().join(name))
    };
    let image = next(&mut store, "own");
    store.record_old_images(LEFT_BY, true, 1, std::slice::from_ref(&image)).unwrap();
    store.hold_old_point(&mut store.old_images(LEFT_BY).unwrap()).unwrap();
    let (wanted, content) = (next(&mut store, "second"), |image: &Image| fs::read(&image.path).unwrap());
    assert!(
        store.branches() == [LEFT_BY] && store.manifest().point(1).is_some() && content(&image) != content(&wanted)
    );

    // The writer ends as soon as the record says that the image holds no point.
    let (to, held) = (store.pin(None).unwrap(), [store.pin(Some(1)).unwrap()]);
    let is_begun = |store: &ReplicaStore| !store.old_images(LEFT_BY).unwrap().unfinished().is_empty();
    let mut ends = |_| if is_begun(&store) { Err(Refusal::new(Class::Failed, "killed", "")) } else { Ok(()) };
    assert_eq!(store.old_images(LEFT_BY).unwrap().update(&to, &held, &mut ends).unwrap_err().code, "killed");
    let file = fs::File::options().write(true).open(&image.path).unwrap();
    file.write_all_at(b"torn", 700_000).unwrap();
    store.old_images(LEFT_BY).unwrap().update(&to, &[], &mut |_| Ok(())).unwrap();
    assert!(content(&image) == content(&wanted) && !is_begun(&store));

    file.write_all_at(b"somebody's", 4096).and_then(|()| file.set_modified(std::time::UNIX_EPOCH)).unwrap();
    let changed = content(&image);
    next(&mut store, "third");
    let refusal =
        store.old_images(LEFT_BY).unwrap().update(&store.pin(None).unwrap(), &[], &mut |_| Ok(())).unwrap_err();
    assert!(refusal.code == "old_image_unusable" && content(&image) == changed, "{refusal}");
}
