//! The words for what a node is doing. They travel as text, so that a word of another version passes through.

macro_rules! words {
    ($(#[$about:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident = $word:literal,)* }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$doc])* $variant,)*
        }

        impl $name {
            /// As it travels and is printed.
            pub const fn word(self) -> &'static str {
                match self {
                    $(Self::$variant => $word,)*
                }
            }

            /// `None` for a word that this version does not know.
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
    /// How far a failover is: `step` of `failover status`.
    Step {
        /// There is no failover.
        None = "none",
        /// The images are being made.
        Preparing = "preparing",
        /// The VM is being started.
        Starting = "starting",
        /// It runs.
        Running = "running",
        /// It has its images, and does not run.
        Stopped = "stopped",
        /// It is being stopped.
        Stopping = "stopping",
        /// Its last changes are being sent.
        Sending = "sending",
        /// It is off and sent, and waits for the other VMs of its site.
        Held = "held",
        /// The right to run it is given up here.
        Released = "released",
        /// The other cluster is asked to decline that right.
        Recalling = "recalling",
        /// The other cluster has taken that right.
        Departed = "departed",
        /// The failover is final.
        Completed = "completed",
        /// The other cluster is asked to keep a replica.
        Reversing = "reversing",
        /// Its branch here is being set aside.
        Abandoning = "abandoning",
        /// Its old disks become a replica.
        Returning = "returning",
        /// The other cluster runs a branch.
        Branched = "branched",
        /// It is off here for good, for that branch.
        Yielded = "yielded",
        /// It is unknown which cluster may run it.
        Unknown = "unknown",
    }
}

impl Step {
    /// Whether a VM at this step has yet to be started.
    pub fn is_starting(self) -> bool {
        matches!(self, Self::Preparing | Self::Starting)
    }
}

words! {
    /// What a sender is doing: `activity` of `vm show`.
    Activity {
        /// It has just been started.
        Starting = "starting",
        /// It asks the other cluster where the replica is.
        Locating = "locating",
        /// It asks the other cluster for a replica.
        Placing = "placing",
        /// The first copy waits for its time.
        Scheduled = "scheduled",
        /// The first copy waits for others.
        Queued = "queued",
        /// Whole disks are being sent.
        Copying = "copying",
        /// Both sides are being compared.
        Comparing = "comparing",
        /// Changes are being read.
        Capturing = "capturing",
        /// Changes are being sent.
        Sending = "sending",
        /// The next cycle is not due yet.
        Waiting = "waiting",
        /// The last cycle has failed.
        Retrying = "retrying",
        /// An operator has paused it.
        Paused = "paused",
    }
}
