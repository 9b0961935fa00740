//! The options of `landfall vm set` that select the replicated disks.

use clap::Args;
use landfall_api::shapes::disks::DiskSelection;
use landfall_proto::id::DiskTarget;

#[derive(Debug, Args)]
pub(crate) struct DiskOptions {
    /// Stops replicating this disk. Existing recovery points keep it until they expire. Can be repeated. Default: unchanged.
    /// Example: --exclude vdb
    #[arg(long, value_name = "DISK")]
    exclude: Vec<DiskTarget>,
    /// Replicates an excluded disk again. Can be repeated. Default: unchanged. Example: --include vdb
    #[arg(long, value_name = "DISK")]
    include: Vec<DiskTarget>,
}

impl From<DiskOptions> for DiskSelection {
    fn from(options: DiskOptions) -> Self {
        let mut selection = Self::default();
        selection.exclude = options.exclude;
        selection.include = options.include;
        selection
    }
}
