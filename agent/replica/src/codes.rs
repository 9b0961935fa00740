//! Error and diagnostic codes of this crate, plus re-exports of the codes of its dependencies.

pub use landfall_proto::codes::*;

landfall_proto::declare_codes! {
    BAD_CHANGE_SET = "bad_change_set", Stays, "A stored file of replicated changes is incomplete or invalid.";
    BAD_COPY = "bad_copy", Stays, "Another host sent an invalid copy of a replica.";
    BAD_MANIFEST = "bad_manifest", Stays, "A replica's manifest, which lists its recovery points, cannot be read.";
    BAD_RECORD = "bad_record", Stays, "The record beside a replica, which `storage import` reads, is damaged.";
    BRANCH_UNUSABLE = "branch_unusable", Stays, "The branch (a saved version of the VM's disks) cannot be started or exported.";
    DISK_SIZE = "disk_size", Stays, "The disk's size is outside the limits.";
    DISK_VIEW = "disk_view", Stays, "A disk cannot be read from its NBD server.";
    DISKS_CHANGED = "disks_changed", Stays, "The disks may have changed since the VM was stopped.";
    FILE_EXISTS = "file_exists", Stays, "The destination file already exists.";
    FROZEN = "frozen", Stays, "The replica is being moved to another host. Wait for the move to finish.";
    HAS_POINTS = "has_points", Stays, "A seed cannot be imported because the replica already has recovery points.";
    IMAGE_IN_USE = "image_in_use", Stays, "The disk image is in use by a VM, or is the backing file of another image.";
    IMAGE_SIZE = "image_size", Stays, "A disk image changed size while it was being read.";
    IMAGE_UNUSABLE = "image_unusable", Stays, "A disk image cannot be opened in the configured format. Check it with `qemu-img info`.";
    IMAGE_USE_UNKNOWN = "image_use_unknown", Stays, "Landfall cannot determine whether the disk image is in use, so the image is left unchanged.";
    INDEX_LOST = "index_lost", Passes, "The sending host's hash index no longer matches the disk. A resync rebuilds the index.";
    LEAVES_FOLDER = "leaves_folder", Stays, "A replica's directory cannot be imported, because it refers to a file outside itself.";
    NO_ROOM = "no_room", Stays, "The storage location does not have enough free space.";
    NOT_FILLING = "not_filling", Stays, "Data for initial replication arrived after initial replication had finished.";
    NOTHING_STAGED = "nothing_staged", Stays, "The host has no complete change set to apply.";
    OLD_IMAGE_UNUSABLE = "old_image_unusable", Stays, "The VM's old disk image cannot be reused for the VM's data.";
    OTHER_CONTENT = "other_content", Stays, "The recovery point's content differs from that of the selected point.";
    POINT_IN_USE = "point_in_use", Stays, "The replica is being read or written. Try again when that operation has finished.";
    POINT_INCOMPLETE = "point_incomplete", Stays, "The newest recovery point is only partly written.";
    POINT_NEEDED = "point_needed", Stays, "The recovery point cannot be removed because it is the newest, is in use, or a branch depends on it.";
    QEMU_NBD_MISSING = "qemu_nbd_missing", Stays, "`qemu-nbd` is not installed.";
    REPLICA_MISSING = "replica_missing", Stays, "The replica's directory contains no recovery point. Check that the storage is mounted.";
    REPLICA_REPLACED = "replica_replaced", Passes, "The replica's directory was unmounted or replaced while it was open.";
    SEED_DAMAGED = "seed_damaged", Stays, "A disk image in the seed is damaged. Copy or export the seed again.";
    SHRUNK = "shrunk", Stays, "A VM's disk is now smaller than its replica. Restore the disk's previous size.";
    STALE_SENDER = "stale_sender", Stays, "Another host has taken over replicating the VM.";
    TOO_MANY_POINTS = "too_many_points", Stays, "The replica's backing chain is too long.";
}
