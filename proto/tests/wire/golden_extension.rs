//! The golden bytes of a third site's records and messages.

use landfall_proto::codec;
use landfall_proto::extension::{
    Cascade, CascadeState, ClaimReport, ExtensionAnswer, ExtensionRecord, ExtensionRequest, ExtensionStep,
    FailoverReport, OutageMark,
};
use landfall_proto::id::{Fqdn, Position, SenderEpoch, UnixMillis};
use landfall_proto::level::Level;
use landfall_proto::message::control::SenderFigures;
use landfall_proto::message::data::Hello;
use landfall_proto::message::site::{MemberAnswer, MemberRequest, SiteAnswer, SiteRequest};
use landfall_proto::model::{FailoverId, SiteChange};
use landfall_proto::refusal::{Class, Refusal};
use serde::Serialize;

use crate::golden::{check_all, epoch, point, point_name, refusal, spec, vm};
use crate::golden_site::seen_disks;

const FAILOVER: FailoverId = FailoverId(71);
const EARLIER: FailoverId = FailoverId(70);
const MARK: OutageMark = OutageMark { failover: FAILOVER, is_home_suspect: true };

fn site(name: &str) -> Fqdn {
    format!("{name}.contoso.com").parse().unwrap()
}

fn cascade() -> Cascade {
    Cascade { home: site("home"), near: site("near"), far: site("far"), state: CascadeState::Active }
}

fn failover() -> FailoverReport {
    FailoverReport { id: FAILOVER, parent: Some(EARLIER), point: point_name() }
}

fn claim() -> ClaimReport {
    ClaimReport {
        vm: vm(),
        claim: Some(FAILOVER),
        failover: Some(failover()),
        is_ending: false,
        is_current: true,
        has_replica: false,
        captured_at: Some(UnixMillis(72)),
        mark: Some(EARLIER),
        is_chosen: true,
        superseded: vec![EARLIER],
        fault: Some(refusal()),
    }
}

pub fn record() -> ExtensionRecord {
    ExtensionRecord { cascade: cascade(), mark: Some(MARK), marked: vec![EARLIER], yielded: Some(failover()) }
}

fn steps() -> Vec<ExtensionStep> {
    vec![
        ExtensionStep::Extend(site("far")),
        ExtensionStep::Off,
        ExtensionStep::Move(site("far")),
        ExtensionStep::Activate(UnixMillis(73)),
        ExtensionStep::Over(site("far"), FAILOVER),
        ExtensionStep::Overrule(Some((site("far"), failover()))),
        ExtensionStep::Follow(cascade()),
        ExtensionStep::Yield(FAILOVER),
        ExtensionStep::End(FAILOVER, Position::from_number(74)),
        ExtensionStep::Fence(FAILOVER, Position::from_number(75)),
        ExtensionStep::WillMark(FAILOVER),
        ExtensionStep::WillForward { point: point_name(), base: Some(point_name().root), breaks: 2 },
        ExtensionStep::Mark { site: site("near"), mark: Some(MARK), ended: vec![EARLIER] },
        ExtensionStep::ClearMark(Some(5)),
        ExtensionStep::Hold(6),
        ExtensionStep::ReceiveDirectly(Some(7)),
        ExtensionStep::Release(vec![5, 6]),
    ]
}

fn requests() -> Vec<ExtensionRequest> {
    let (failover, disks) = (Some(FAILOVER), seen_disks());
    vec![
        ExtensionRequest::Claims(vec![(vm(), Some(cascade())), (vm(), None)]),
        ExtensionRequest::CheckPairing(site("far")),
        ExtensionRequest::ReachesHome(vm()),
        ExtensionRequest::Fence { vm: vm(), failover: FAILOVER, position: Position::from_number(75) },
        ExtensionRequest::End { vm: vm(), failover: FAILOVER, position: Position::from_number(74) },
        ExtensionRequest::Mark { vm: vm(), mark: Some(MARK), ended: vec![EARLIER] },
        ExtensionRequest::Describe { vm: vm(), failover, point: 7, disks, replaces: Some(6) },
    ]
}

fn answers() -> Vec<ExtensionAnswer> {
    // With these reports, each flag has a different pair of values, so that swapping two fields changes the bytes.
    let ending = ClaimReport { is_ending: true, ..ClaimReport::empty(vm()) };
    vec![
        ExtensionAnswer::Done,
        ExtensionAnswer::Claims(vec![claim(), ending]),
        ExtensionAnswer::Paired { keeps_days: true },
        ExtensionAnswer::ReachesHome(true),
    ]
}

pub fn changes() -> Vec<SiteChange> {
    let rule = SiteChange::ExtendAll(Some(site("far")));
    steps().into_iter().map(|step| step.change(vm())).chain([rule]).collect()
}

pub fn site_requests() -> Vec<SiteRequest> {
    requests().into_iter().map(SiteRequest::Extension).collect()
}

pub fn site_answers() -> Vec<SiteAnswer> {
    answers().into_iter().map(SiteAnswer::Extension).collect()
}

pub fn job_request() -> MemberRequest {
    MemberRequest::Forwarder(vm())
}

pub fn job_answer() -> MemberAnswer {
    let (activity, acknowledged, fault) = ("retrying".into(), Some(point()), Some(refusal()));
    let figures = SenderFigures { activity, acknowledged, fault, ..SenderFigures::default() };
    MemberAnswer::Forwarder(Some(Box::new(figures)))
}

pub fn hello() -> Hello {
    let (sender_epoch, disks) = (SenderEpoch::from_number(3), spec().disks);
    Hello::Forward { vm: vm(), epoch: epoch(4), sender_epoch, disks, failover: Some(FAILOVER) }
}

#[test]
fn third_site_messages_match_golden_bytes() {
    check_all("chain_state", &[CascadeState::Active, CascadeState::Inactive, CascadeState::Off]);
    check_all("extension_step", &steps());
    check_all("extension_request", &requests());
    check_all("extension_answer", &answers());
}

#[test]
fn third_site_messages_require_format_level_9() {
    fn check<T: Serialize + std::fmt::Debug>(samples: &[T]) {
        for sample in samples {
            assert_eq!(codec::level_of(&codec::encode(sample).unwrap()), Level(9), "{sample:?}");
        }
    }
    check(&changes());
    check(&site_requests());
    check(&site_answers());
    check(&[job_request()]);
    check(&[job_answer()]);
    check(&[hello()]);
}

#[test]
fn control_characters_in_the_fault_of_another_sites_report_are_removed() {
    let answer = |text: &str| {
        let fault = Refusal::new(Class::Refused, text, text).field(text).remedy(text);
        SiteAnswer::Extension(ExtensionAnswer::Claims(vec![ClaimReport { fault: Some(fault), ..claim() }]))
    };
    let received: SiteAnswer = codec::decode(&codec::encode(&answer("a\u{1b}[2J\nb")).unwrap()).unwrap();
    assert_eq!(received, answer("a[2J b"));
}
