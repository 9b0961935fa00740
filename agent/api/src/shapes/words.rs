//! Failover steps and sender activities. They are sent as strings, so that values from other versions pass through.

macro_rules! words {
    ($(#[$about:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident = $word:literal,)* }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$doc])* $variant,)*
        }

        impl $name {
            /// Returns the string used in messages and output.
            pub const fn word(self) -> &'static str {
                match self {
                    $(Self::$variant => $word,)*
                }
            }

            /// Parses `word`, returning `None` if this version does not know it.
            pub fn of(word: &str) -> Option<Self> {
                match word {
                    $($word => Some(Self::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

words! {
    /// The progress of a failover: the `step` field of `failover status`.
    Step {
        /// There is no failover.
        None = "none",
        /// The VM's images are being created.
        Preparing = "preparing",
        /// The VM is being started.
        Starting = "starting",
        /// The VM is running.
        Running = "running",
        /// The VM's images are ready, but the VM is not running.
        Stopped = "stopped",
        /// The VM is being stopped.
        Stopping = "stopping",
        /// The VM's last changes are being sent.
        Sending = "sending",
        /// The VM is off and fully replicated, and is waiting for the other VMs of its site.
        Held = "held",
        /// This site has released the right to run the VM.
        Released = "released",
        /// This site is asking the other site to decline the right to run the VM.
        Recalling = "recalling",
        /// The other site has taken the right to run the VM.
        Departed = "departed",
        /// The failover is final.
        Completed = "completed",
        /// This site is asking the other site to store a replica.
        Reversing = "reversing",
        /// This site's version of the VM is being set aside as a branch.
        Abandoning = "abandoning",
        /// The VM's old disks are being converted into a replica.
        Returning = "returning",
        /// The other site runs a diverged version of the VM (split brain).
        Branched = "branched",
        /// The VM stays off here, because the other site's version was kept.
        Yielded = "yielded",
        /// It is not known which site may run the VM.
        Unknown = "unknown",
    }
}

impl Step {
    /// Returns true if a VM at this step has not started yet.
    pub fn is_starting(self) -> bool {
        matches!(self, Self::Preparing | Self::Starting)
    }
}

words! {
    /// The current activity of a sender: the `activity` field of `vm show`.
    Activity {
        /// The sender has just started.
        Starting = "starting",
        /// The sender is asking the other site which host has the replica.
        Locating = "locating",
        /// The sender is asking the other site to create a replica.
        Placing = "placing",
        /// The initial replication is waiting for its scheduled time.
        Scheduled = "scheduled",
        /// The initial replication is queued behind those of other VMs.
        Queued = "queued",
        /// Whole disks are being sent.
        Copying = "copying",
        /// A resync is comparing the disks with the replica.
        Comparing = "comparing",
        /// Changes are being read.
        Capturing = "capturing",
        /// Changes are being sent.
        Sending = "sending",
        /// The next cycle is not due yet.
        Waiting = "waiting",
        /// The last cycle has failed.
        Retrying = "retrying",
        /// An operator has paused replication.
        Paused = "paused",
    }
}
