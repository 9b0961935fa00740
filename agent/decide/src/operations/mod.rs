//! Reports for operators: `doctor` findings, their root causes, and alert notifications.

pub mod cap_address_findings;
pub mod delivery;
pub mod doctor;
pub mod leftover_findings;
pub mod notice;
pub mod notice_text;
pub mod rotation_findings;
pub mod setting_declarations;
pub mod signs_of_life;
pub mod stale_tests;
pub mod storage_name;
pub mod typed_settings;
pub mod unreachable_peer;
