//! The routes and JSON bodies of the protocol between an agent and its VM service.
//!
//! The protocol uses two sockets. On the agent's local API, the VM service receives settings and reports its status.
//! The VM service's own socket has routes for the methods of [`VmService`](crate::service::VmService).

use std::time::Duration;

use landfall_proto::id::Revision;
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use crate::instant::{Asked, Mark, Note};
use crate::service::{Registration, SettingsView, StorageReport, Terms, VmReport};

/// Agent route: streams the settings as server-sent events. `?from=REV` resumes after a revision; otherwise the stream
/// starts with all settings.
pub const SETTINGS_WATCH: &str = "/v1/settings/watch";
/// Agent route: PUT takes [`Applied`].
pub const APPLIED: &str = "/v1/vm-service/applied";
/// Agent route: PUT takes a [`Status`].
pub const STATUS: &str = "/v1/vm-service/status";

/// Service route: POST checks the service's health. Neither the request nor the response carries data.
pub const PROBE: &str = "/v1/probe";
/// Service route: GET returns a [`VmList`], and PUT takes a [`RegisterBody`]. `?vm=ID` limits the list to one VM.
pub const VMS: &str = "/v1/vms";
/// Service route: DELETE unregisters a replica.
pub const VM: &str = "/v1/vms/{vm}";
/// Service route: POST starts the VM.
pub const START: &str = "/v1/vms/{vm}/start";
/// Service route: POST checks a [`Candidate`](crate::admission::Candidate).
pub const ADMIT: &str = "/v1/vms/{vm}/admit";
/// Service route: POST stops the VM.
pub const STOP: &str = "/v1/vms/{vm}/stop";
/// Service route: PUT blocks the VM from starting, and DELETE unblocks it.
pub const LOCK: &str = "/v1/vms/{vm}/lock";
/// Service route: PUT takes a list of [`KnownImage`](crate::service::KnownImage).
pub const FORMATS: &str = "/v1/vms/{vm}/formats";
/// Service route: DELETE removes the VM's marks (dirty bitmaps).
pub const MARKS: &str = "/v1/vms/{vm}/marks";
/// Service route: POST shuts the guest down gracefully.
pub const SHUTDOWN: &str = "/v1/vms/{vm}/shutdown";
/// Service route: POST makes a failed-over VM a primary on this host.
pub const ADOPT: &str = "/v1/vms/{vm}/adopt";
/// Service route: PUT takes a [`FailoverId`](landfall_proto::model::FailoverId) and retires the VM's old copy.
pub const RETIRE: &str = "/v1/vms/{vm}/retire";
/// Service route: POST takes a [`FreezeBody`] and returns [`Frozen`](crate::service::Frozen).
pub const FREEZE: &str = "/v1/vms/{vm}/freeze";
/// Service route: GET returns [`Abilities`](crate::instant::Abilities).
pub const ABILITIES: &str = "/v1/abilities";
/// Service route: POST takes an [`InstantBody`] and returns an [`Instant`](crate::instant::Instant).
pub const INSTANT: &str = "/v1/vms/{vm}/instant";
/// Service route: GET returns a [`NoteList`] for all VMs.
pub const NOTES: &str = "/v1/notes";
/// Service route: GET returns a [`NoteList`] of what a planned failover would lose.
pub const OBSTACLES: &str = "/v1/vms/{vm}/obstacles";
/// Service route: GET returns [`DiskWaits`](crate::instant::DiskWaits) or null.
pub const DISK_WAITS: &str = "/v1/vms/{vm}/disk-waits";
/// Service route: GET returns [`DiskWrites`](crate::instant::DiskWrites) or null.
pub const DISK_WRITES: &str = "/v1/vms/{vm}/disk-writes";
/// Service route: GET fails while a point-in-time view keeps other programs from operating on the VM.
pub const RELEASED: &str = "/v1/vms/{vm}/released";
/// Service route: GET returns whether the VM is running, even while the VMs cannot be listed.
pub const RUNNING: &str = "/v1/vms/{vm}/running";
/// Service route: GET returns [`Resources`](crate::site::Resources).
pub const RESOURCES: &str = "/v1/resources";
/// Service route: POST takes a [`GuestQuestion`](crate::site::GuestQuestion) and returns a
/// [`Guest`](crate::site::Guest).
pub const GUEST: &str = "/v1/vms/{vm}/guest";
/// Service route: GET returns the guest's network configuration or null. POST applies the failover addresses and
/// returns [`Addressed`](crate::site::Addressed).
pub const NETWORK: &str = "/v1/vms/{vm}/network";
/// Service route: POST takes a [`StepCall`](crate::steps::StepCall) and returns the hook script's outcome.
pub const STEP: &str = "/v1/step";
/// Service route: PUT takes a [`Reservation`](crate::site::Reservation).
pub const RESERVATION: &str = "/v1/vms/{vm}/reservation";
/// Service route: PUT takes an [`Opening`](crate::site::Opening) and returns a [`View`](crate::instant::View). DELETE
/// closes all of the VM's open images.
pub const OPEN_IMAGES: &str = "/v1/vms/{vm}/open-images";
/// Service route: POST takes a [`NewVm`](crate::service::NewVm), defines it, and returns a list of notes.
pub const NEW_VM: &str = "/v1/vms/{vm}/new";
/// Service route: PUT sets the VM's generation ID.
pub const GENERATION: &str = "/v1/vms/{vm}/generation";
/// Service route: POST takes a volume and a question about its write map.
pub(crate) const WRITE_MAP: &str = "/v1/vms/{vm}/write-map";
/// Service route: GET returns the origins of a VM's disks.
pub(crate) const DISK_ORIGINS: &str = "/v1/vms/{vm}/disk-origins";
/// Service route: PUT takes the replacement for a damaged image.
pub(crate) const REPLACED_IMAGE: &str = "/v1/vms/{vm}/replaced-image";
/// Service route: GET returns the host's start blocks as [`Bars`](crate::site::Bars).
pub const BARS: &str = "/v1/bars";
/// Service route: GET returns a list of [`FileUse`](crate::site::FileUse).
pub const FILE_USES: &str = "/v1/file-uses";
/// Service route: GET returns the directory for new images, or null.
pub const IMAGE_FOLDER: &str = "/v1/image-folder";
/// Service route: POST takes a [`FilesQuestion`](crate::site::FilesQuestion) and returns
/// [`FoundFiles`](crate::site::FoundFiles).
pub const FILES: &str = "/v1/files";
/// Service route: POST takes an optional [`ThawBody`] and returns [`Thawed`](crate::service::Thawed).
pub const THAW: &str = "/v1/freezes/{freeze}/thaw";
/// Service route: PUT takes a [`SettingsView`].
pub const SETTINGS: &str = "/v1/settings";
/// Service route: GET returns a [`StorageList`].
pub const STORAGE: &str = "/v1/storage";

/// The maximum body size in either direction: enough for 4,096 VMs of a few hundred bytes each, with a margin.
pub const BODY_MAX: usize = 8 << 20;
/// The maximum size of an event. The largest event contains all settings.
pub const EVENT_MAX: usize = 1 << 20;
/// How often the agent sends a comment on an idle event stream, so that clients detect a dead connection.
pub const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// How often the VM service checks its status for changes to report.
pub const STATUS_EVERY: Duration = Duration::from_millis(500);
/// The age after which an unchanged status is sent again. Slightly less than two check intervals, to allow for jitter.
pub const STATUS_AT_LEAST: Duration = Duration::from_millis(900);

/// The event that carries all settings, as a [`SettingsView`].
pub const EVENT_SETTINGS: &str = "settings";
/// The event that carries a [`Change`] to one setting.
pub const EVENT_CHANGE: &str = "change";
/// The event that carries a [`Resync`]: changes were lost, or the client's revision is from another incarnation of the
/// site, such as before `cluster recover`.
pub const EVENT_RESYNC: &str = "resync";

/// A change to one setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The setting's name.
    pub key: String,
    /// The previous value.
    pub old: Option<String>,
    /// The new value.
    pub new: Option<String>,
    /// The revision that contains the change.
    pub revision: Revision,
    /// Whether more changes of the same revision follow. `false` completes the revision.
    #[serde(default)]
    pub more: bool,
}

/// Announces that the stream restarts with a `settings` event of this revision or a later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resync {
    /// The revision at which the stream restarts.
    pub from: Revision,
}

/// An event of the settings stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FeedEvent {
    /// All settings.
    Settings(SettingsView),
    /// A change to one setting.
    Change(Change),
    /// All earlier events must be discarded.
    Resync(Resync),
}

impl FeedEvent {
    /// Returns the name and data of the corresponding server-sent event.
    pub fn encode(&self) -> Result<(&'static str, String), serde_json::Error> {
        Ok(match self {
            Self::Settings(view) => (EVENT_SETTINGS, serde_json::to_string(view)?),
            Self::Change(change) => (EVENT_CHANGE, serde_json::to_string(change)?),
            Self::Resync(resync) => (EVENT_RESYNC, serde_json::to_string(resync)?),
        })
    }

    /// Decodes a server-sent event. Returns `None` for an unknown name, which a later version may send.
    pub fn decode(name: &str, data: &str) -> Result<Option<Self>, serde_json::Error> {
        Ok(Some(match name {
            EVENT_SETTINGS => Self::Settings(serde_json::from_str(data)?),
            EVENT_CHANGE => Self::Change(serde_json::from_str(data)?),
            EVENT_RESYNC => Self::Resync(serde_json::from_str(data)?),
            _ => return Ok(None),
        }))
    }
}

pub use crate::attach::status::{Condition as Health, VmServiceApplied as Applied, VmServiceStatus as Status};

/// Every VM of a VM service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmList {
    /// The VMs.
    pub vms: Vec<VmReport>,
}

/// Every storage location of a VM service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageList {
    /// The locations.
    pub storage: Vec<StorageReport>,
}

/// The body of a registration request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterBody {
    /// The replica to register.
    #[serde(flatten)]
    pub registration: Registration,
    /// This site's conditions for running the VM.
    #[serde(default)]
    pub terms: Terms,
}

/// The body of a freeze request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreezeBody {
    /// The maximum duration of the freeze, in milliseconds.
    pub hold_ms: u64,
}

/// The body of a request for a point-in-time view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstantBody {
    /// The maximum lifetime of the view, in milliseconds.
    pub hold_ms: u64,
    /// The options for the view.
    #[serde(flatten)]
    pub asked: Asked,
}

/// The body of a thaw request that also tracks all writes after the view in a new mark (a named dirty bitmap).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThawBody {
    /// The name of the new mark.
    pub mark: Mark,
    /// The one earlier mark to keep. All other earlier marks are deleted.
    #[serde(default)]
    pub keep: Option<Mark>,
}

/// Every note of a VM service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoteList {
    /// The notes.
    pub notes: Vec<Note>,
}

/// The JSON body of an error response in every API. The HTTP status carries the error's class.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorBody {
    /// The error.
    pub error: ErrorDetail,
}

/// The fields of a [`Refusal`] that appear in JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorDetail {
    /// The stable error code.
    pub code: String,
    /// The human-readable description.
    pub message: String,
    /// The input field that caused the error.
    pub field: Option<String>,
    /// Advice on how to fix the error.
    pub remedy: Option<String>,
}

impl From<Refusal> for ErrorBody {
    fn from(refusal: Refusal) -> Self {
        let Refusal { class: _, code, message, field, remedy } = refusal;
        Self { error: ErrorDetail { code, message, field, remedy } }
    }
}

impl ErrorBody {
    /// Converts this body and its HTTP `status` back into an error.
    pub fn refusal(self, status: u16) -> Refusal {
        let ErrorDetail { code, message, field, remedy } = self.error;
        Refusal { class: class_of(status), code, message, field, remedy }
    }
}

/// Returns the HTTP status for an error class. [`class_of`] is the inverse.
pub const fn status_of(class: Class) -> u16 {
    match class {
        Class::Failed => 500,
        Class::Usage => 400,
        Class::Refused => 409,
        Class::NotFound => 404,
        Class::Unreachable => 503,
    }
}

/// Returns the error class for an HTTP status, as the inverse of [`status_of`]. Unknown statuses map to `Failed`.
pub const fn class_of(status: u16) -> Class {
    match status {
        400 | 405 | 413 | 415 | 422 => Class::Usage,
        409 => Class::Refused,
        404 => Class::NotFound,
        502..=504 => Class::Unreachable,
        _ => Class::Failed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vm_service_error_round_trips_through_json() {
        for class in [Class::Failed, Class::Usage, Class::Refused, Class::NotFound, Class::Unreachable] {
            let refusal = Refusal::new(class, "vm_frozen", "the VM is frozen").field("vm").remedy("thaw it");
            let json = serde_json::to_string(&ErrorBody::from(refusal.clone())).unwrap();
            let body: ErrorBody = serde_json::from_str(&json).unwrap();
            assert_eq!(body.refusal(status_of(class)), refusal);
        }
    }

    #[test]
    fn unknown_event_types_in_vm_service_protocol_are_ignored() {
        assert_eq!(FeedEvent::decode("weather", "{}").unwrap(), None);
        let change = FeedEvent::decode("change", r#"{"key":"a","old":null,"new":"1","revision":7}"#).unwrap().unwrap();
        let FeedEvent::Change(change) = change else { panic!("{change:?}") };
        assert!(!change.more && change.revision == Revision::from_number(7));
    }
}
