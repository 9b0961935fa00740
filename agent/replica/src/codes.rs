//! The codes of this crate's refusals and findings, and those of the crates below it.

pub use landfall_proto::codes::*;

landfall_proto::declare_codes! {
    BAD_CHANGE_SET = "bad_change_set", Stays, "A stored change set is torn, or is none.";
    BAD_COPY = "bad_copy", Stays, "Another host has sent an invalid copy of a replica.";
    BAD_HASHES = "bad_hashes", Stays, "The other side has sent invalid hashes in a comparison.";
    BAD_MANIFEST = "bad_manifest", Stays, "A replica's list of points cannot be read.";
    BRANCH_UNUSABLE = "branch_unusable", Stays, "The branch cannot be started or exported.";
    DISK_SIZE = "disk_size", Stays, "The disk's size is outside the limits.";
    DISK_VIEW = "disk_view", Stays, "A disk cannot be read from its NBD server.";
    DISKS_CHANGED = "disks_changed", Stays, "The disks may have changed since the VM was stopped.";
    FILE_EXISTS = "file_exists", Stays, "The file that would be written exists already.";
    FROZEN = "frozen", Stays, "The replica is being handed to another host.";
    HAS_POINTS = "has_points", Stays, "The replica has points already, so it takes no seed.";
    IMAGE_IN_USE = "image_in_use", Stays, "A VM or another image uses the file.";
    IMAGE_SIZE = "image_size", Stays, "An image has changed its size while it was read.";
    IMAGE_UNUSABLE = "image_unusable", Stays, "An image cannot be opened in its format.";
    IMAGE_USE_UNKNOWN = "image_use_unknown", Stays, "It is not known who uses the file, so it stays.";
    INDEX_LOST = "index_lost", Passes, "The sender's hashes no longer describe the disk. Both sides are compared.";
    NO_ROOM = "no_room", Stays, "The storage has too little room.";
    NOT_FILLING = "not_filling", Stays, "The replica is past its first copy.";
    NOTHING_STAGED = "nothing_staged", Stays, "The host has no complete change set to apply.";
    OLD_IMAGE_UNUSABLE = "old_image_unusable", Stays, "The VM's old image cannot take it back.";
    OTHER_CONTENT = "other_content", Stays, "The point is not the one that was chosen.";
    POINT_IN_USE = "point_in_use", Stays, "The replica is being read or written.";
    POINT_INCOMPLETE = "point_incomplete", Stays, "The newest point is only partly applied.";
    POINT_NEEDED = "point_needed", Stays, "The point cannot be removed, because something builds on it.";
    QEMU_NBD_MISSING = "qemu_nbd_missing", Stays, "`qemu-nbd` is not installed.";
    REPLICA_MISSING = "replica_missing", Stays, "The replica's folder has no point.";
    SEED_DAMAGED = "seed_damaged", Stays, "An image of the seed does not match its hash.";
    SHRUNK = "shrunk", Stays, "A disk has shrunk.";
    STALE_SENDER = "stale_sender", Stays, "Another host sends the VM now.";
    TOO_MANY_POINTS = "too_many_points", Stays, "The replica's chain of images is too deep.";
}
