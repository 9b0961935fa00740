//! Error and finding codes of the command line, together with those of the crates it depends on.

pub use landfall_api::codes::*;

landfall_proto::declare_codes! {
    ALREADY_CONNECTED = "already_connected", Stays, "The host is already connected to its site.";
    CANCELLED = "cancelled", Stays, "The run was cancelled by another command.";
    FEED_ENDED = "feed_ended", Stays, "The agent has closed the event stream.";
    GIVEN_TWICE = "given_twice", Stays, "An option or key was specified more than once.";
    NO_INPUT = "no_input", Stays, "Standard input cannot be read.";
    NO_OUTPUT = "no_output", Stays, "Standard output cannot be written.";
    NOBODY_TO_NOTIFY = "nobody_to_notify", Stays, "No email address or hook program is configured for alerts, and the host cannot send mail to root.";
    NOT_DELIVERED = "not_delivered", Stays, "An alert could not be delivered.";
    SELFTEST_CHECK_FAILED = "selftest_check_failed", Stays, "A step of the self-test did not have the expected result.";
    SELFTEST_LOCKED = "selftest_locked", Stays, "Another self-test is running on this host.";
    SELFTEST_SITE_BUSY = "selftest_site_busy", Stays, "The self-test does not start during a failover, failback, drill or restore.";
}
