//! `landfall notify`: delivers the agent's alerts by email or hook program. It runs as a separate process because mail
//! programs fail in the agent's sandbox.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use data_encoding::BASE64;
use futures_util::future::join_all;
use hyper::Method;
use landfall_api::client::Patience;
use landfall_api::shapes::notice::{
    Channel, DeliveryAttempt, DeliveryReport, HeartbeatDue, INSTALL_SENDMAIL, Notice, NoticeDue, NoticePoll, Silence,
    SilenceRequest, sendmail,
};
use landfall_proto::display::format_duration;
use landfall_proto::{Class, Refusal};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use crate::amount::parse_duration;
use crate::codes;
use crate::peer_name::{PeerName, resolve_peer};
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::Summary;
use crate::table::{ToText, printable};

/// The timeout for sendmail or the hook program.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay between polls while the agent is unreachable.
const RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// The number of poll intervals to wait before a failed delivery is retried.
const RETRY_POLLS: u64 = 10;
/// The maximum length of a subject, in characters.
const SUBJECT_MAX: usize = 200;

#[derive(Debug, Args)]
pub(crate) struct Notify {
    /// Send one test alert and exit. Default: off.
    #[arg(long)]
    test: bool,
    /// Program to run for each alert, if the file exists. It receives the subject as an argument, the text on standard
    /// input, and both as JSON in LANDFALL_NOTICE. Example: --hook /usr/local/bin/page-me
    #[arg(long, value_name = "PROGRAM", default_value = "/etc/landfall/notify")]
    hook: PathBuf,
    /// Hold the site's alerts back for up to a week, or end that with `off`, and exit. Split brain, corruption and
    /// unusual change still alert. Default: none. Example: --silence 4h
    #[arg(long, value_name = "DURATION", value_parser = parse_silence, conflicts_with = "test")]
    silence: Option<Duration>,
    /// Hold back only the alerts about this paired site. Default: all alerts. Example: --peer Acme
    #[arg(long, value_name = "SITE", requires = "silence")]
    peer: Option<PeerName>,
}

fn parse_silence(text: &str) -> Result<Duration, Refusal> {
    if text.trim().eq_ignore_ascii_case("off") { Ok(Duration::ZERO) } else { parse_duration(text) }
}

async fn silence(length: Duration, peer: Option<PeerName>, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let request = SilenceRequest { seconds: length.as_secs(), peer: resolve_peer(peer, "peer", session).await? };
    let answer = session.request(Method::POST, "/v1/notices/silence", Some(&request), None, "silencing").await?;
    session.print::<Vec<Silence>>(&answer)
}

impl ToText for Vec<Silence> {
    fn text(&self, style: &Style) -> String {
        let summary = match self.is_empty() {
            true => Summary::new("No alert is silenced."),
            false => Summary::new("Split brain, corruption and unusual change still alert.").each("Now: ", self),
        };
        summary.text(style)
    }
}

/// Where notifications go.
struct Recipients {
    mail: Option<String>,
    hook: Option<PathBuf>,
}

impl Recipients {
    /// Returns the channels for alerts that are configured.
    fn channels(&self) -> Vec<Channel> {
        let mail = self.mail.as_ref().map(|_| Channel::Mail);
        mail.into_iter().chain(self.hook.as_ref().map(|_| Channel::Hook)).collect()
    }
}

/// A delivery's channel, and its log line or error.
type Outcome = (Channel, Result<String, Refusal>);

/// The alerts that wait for a retry.
#[derive(Default)]
struct Retries {
    /// For each channel, the alert that only other channels have delivered. The agent does not repeat such an alert. A
    /// newer alert replaces it, because every alert lists all open problems.
    missed: BTreeMap<Channel, Notice>,
    /// The file that keeps `missed` across restarts.
    file: Option<PathBuf>,
    /// When to retry `missed`.
    retry_at: Option<Instant>,
    /// When to retry an alert that no channel has delivered. The agent repeats that one for as long as it applies.
    paused_until: Option<Instant>,
}

impl Retries {
    /// Takes over the missed alerts that an earlier notifier has left in `directory`.
    fn load(directory: Option<&Path>) -> Self {
        let file = directory.map(|directory| directory.join("missed.json"));
        let missed = file.as_ref().and_then(|file| serde_json::from_slice(&std::fs::read(file).ok()?).ok());
        Self { missed: missed.unwrap_or_default(), file, ..Self::default() }
    }

    /// Ignores errors, because a full disk must not stop alerts, and this process retries from memory.
    fn save(&self) {
        if let (Some(file), Ok(json)) = (&self.file, serde_json::to_vec(&self.missed)) {
            _ = std::fs::write(file, json);
        }
    }

    /// Delivers the `new` alert, or else the missed alerts that are due. Also returns whether `new` has reached anyone.
    async fn deliver(&mut self, new: Option<Notice>, to: &Recipients, delay: Duration) -> (Vec<Outcome>, bool) {
        let (channels, saved) = (to.channels(), self.missed.clone());
        self.missed.retain(|channel, _| channels.contains(channel));
        let is_due = |time: Option<Instant>| time.is_none_or(|time| time <= Instant::now());
        let new = new.filter(|_| is_due(self.paused_until));
        let due: BTreeMap<Channel, Notice> = match &new {
            Some(notice) => channels.iter().map(|channel| (*channel, notice.clone())).collect(),
            None if is_due(self.retry_at) => self.missed.clone(),
            None => BTreeMap::new(),
        };
        let outcomes = join_all(due.iter().map(|(channel, notice)| deliver(*channel, notice, to, None))).await;
        let has_arrived = new.is_some() && outcomes.iter().any(|(_, result)| result.is_ok());
        if new.is_some() && !has_arrived {
            self.paused_until = Some(Instant::now() + delay);
        } else if !due.is_empty() {
            let failed = due.into_iter().zip(&outcomes).filter(|(_, (_, result))| result.is_err());
            self.missed = failed.map(|(missed, _)| missed).collect();
            self.retry_at = Some(Instant::now() + delay);
        }
        if self.missed != saved {
            self.save();
        }
        (outcomes, has_arrived)
    }
}

pub(crate) async fn run(args: &Notify, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    if let Some(length) = args.silence {
        return silence(length, args.peer.clone(), session).await;
    }
    let (mut delivered, mut last_failure) = (false, None);
    // systemd sets this variable. A test must leave the service's alerts alone.
    let state_directory = std::env::var_os("STATE_DIRECTORY").filter(|_| !args.test).map(PathBuf::from);
    let mut retries = Retries::load(state_directory.as_deref());
    let mut attempts = Vec::new();
    loop {
        let hook = std::path::absolute(&args.hook).ok().filter(|hook| hook.exists());
        let poll = NoticePoll {
            hook: hook.is_some(),
            sendmail: hook.is_none() && sendmail().is_some(),
            delivered,
            test: args.test,
            queue: false,
        };
        let answer = session.client().send(Method::POST, "/v1/notices", Some(&poll), Patience::Quick).await;
        let NoticeDue { notice, mail, again_seconds, test } = match answer.and_then(|answer| answer.shape()) {
            Ok(due) => due,
            Err(refusal) if args.test => return Err(refusal.into()),
            Err(refusal) => {
                if last_failure.replace(refusal.code.clone()) != Some(refusal.code) {
                    session.console().write_data(format!("waiting: {}\n", refusal.message).as_bytes())?;
                }
                // The lost response may have carried a new alert, so do not report a delivery. A duplicate beats a
                // lost alert.
                delivered = false;
                sleep(RECONNECT_DELAY).await;
                continue;
            }
        };
        last_failure = None;
        let to = Recipients { mail, hook };
        let delay = Duration::from_secs(again_seconds.saturating_mul(RETRY_POLLS));
        let (outcomes, has_arrived) = Box::pin(retries.deliver(notice.map(with_local_times), &to, delay)).await;
        delivered = has_arrived;
        if args.test {
            return Box::pin(finish_test(args, session, outcomes)).await;
        }
        for outcome in outcomes.into_iter().chain(Box::pin(deliver_test(test, &to)).await) {
            attempts.push(log_outcome(session, outcome)?);
        }
        let report = DeliveryReport {
            attempts: std::mem::take(&mut attempts),
            hook: to.hook.is_some(),
            ..DeliveryReport::default()
        };
        let due = Box::pin(send_report(session, &report)).await;
        if let Some(notice) = due.notice.map(with_local_times) {
            let outcome = Box::pin(deliver(Channel::Heartbeat, &notice, &to, due.verdict.as_deref())).await;
            attempts.push(log_outcome(session, outcome)?);
        }
        if !delivered {
            sleep(Duration::from_secs(again_seconds)).await;
        }
    }
}

/// Delivers a queued test alert, if any. It bypasses [`Retries`], where it would replace or delay a real alert.
async fn deliver_test(test: Option<Notice>, to: &Recipients) -> Vec<Outcome> {
    let Some(notice) = test else { return Vec::new() };
    join_all(to.channels().into_iter().map(|channel| deliver(channel, &notice, to, None))).await
}

/// Reports deliveries to the agent. Errors are ignored, because a channel that still fails is reported again at its
/// next attempt.
async fn send_report(session: &mut Session<'_>, report: &DeliveryReport) -> HeartbeatDue {
    let answer = session.client().send(Method::POST, "/v1/site/deliveries", Some(report), Patience::Quick).await;
    answer.and_then(|answer| answer.shape()).unwrap_or_default()
}

/// Logs a delivery, unless it is a successful heartbeat, and returns it in the form for the agent.
fn log_outcome(session: &mut Session<'_>, (channel, result): Outcome) -> Result<DeliveryAttempt, EarlyExit> {
    match &result {
        Ok(_) if channel == Channel::Heartbeat => {}
        Ok(line) => session.console().write_data(line.as_bytes())?,
        Err(error) => {
            let priority = if std::env::var_os("JOURNAL_STREAM").is_some() { "<3>" } else { "" };
            session.console().message(&format!("{priority}{error}\n"));
        }
    }
    Ok(DeliveryAttempt::new(channel, result.err().map(|error| error.message.clone())))
}

/// Prints the results of a test. Only successes are reported to the agent, where they clear an earlier failure: a
/// failed test may have used another hook than the service does.
async fn finish_test(args: &Notify, session: &mut Session<'_>, outcomes: Vec<Outcome>) -> Result<(), EarlyExit> {
    let mut errors: Vec<Refusal> = outcomes.is_empty().then(|| no_recipient_error(&args.hook)).into_iter().collect();
    let mut report = DeliveryReport { test: true, ..DeliveryReport::default() };
    for (channel, result) in outcomes {
        match result {
            Ok(line) => report.attempts.push(log_outcome(session, (channel, Ok(line)))?),
            Err(error) => errors.push(error),
        }
    }
    if !report.attempts.is_empty() {
        send_report(session, &report).await;
    }
    if errors.is_empty() { Ok(()) } else { Err(errors.into()) }
}

fn no_recipient_error(hook: &Path) -> Refusal {
    Refusal::new(Class::Failed, codes::NOBODY_TO_NOTIFY, "no recipient is configured for alerts").remedy(format!(
        "run `landfall settings set notify_mail=ADDRESS`, or install a hook program at {}",
        hook.display()
    ))
}

fn with_local_times(notice: Notice) -> Notice {
    let style = Style { zone: Some(jiff::tz::TimeZone::system()), ..Style::default() };
    let subject = printable(&style.localize_times(&notice.subject)).chars().take(SUBJECT_MAX).collect();
    Notice { subject, text: style.localize_times(&notice.text), ..notice }
}

/// Delivers `notice` through one channel, which must be configured. `verdict` is that of a heartbeat.
async fn deliver(channel: Channel, notice: &Notice, to: &Recipients, verdict: Option<&str>) -> Outcome {
    if channel == Channel::Mail {
        let address = to.mail.as_deref().unwrap_or_default();
        let mut command = Command::new(sendmail().unwrap_or_else(|| "sendmail".into()));
        let result = run_with_input(command.args(["-i", "-t"]), &format_email(address, notice)).await;
        let line = format!("mailed to {address}: {}\n", notice.subject);
        return (channel, result.map(|()| line).map_err(|error| error.remedy(INSTALL_SENDMAIL)));
    }
    let hook = to.hook.clone().unwrap_or_default();
    let mut command = Command::new(&hook);
    command.arg(&notice.subject).env("LANDFALL_NOTICE", serde_json::to_string(notice).unwrap_or_default());
    command.env("LANDFALL_KIND", if channel == Channel::Heartbeat { "heartbeat" } else { "alert" });
    command.env("LANDFALL_VERDICT", verdict.unwrap_or_default());
    let result = run_with_input(&mut command, &notice.text).await;
    let line = format!("passed to {}: {}\n", hook.display(), notice.subject);
    let remedy = "make sure that the hook program is executable and exits with 0, then run `landfall notify --test`";
    (channel, result.map(|()| line).map_err(|error| error.remedy(remedy)))
}

/// Runs `command` with `input` on its standard input. Standard error is inherited.
async fn run_with_input(command: &mut Command, input: &str) -> Result<(), Refusal> {
    let program = command.as_std().get_program().to_string_lossy().into_owned();
    let run = async {
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0).kill_on_drop(true).spawn()?;
        let group = landfall_vm::steps::ProcessGroupGuard::new(&child);
        if let Some(mut pipe) = child.stdin.take() {
            // Ignore write errors, because a hook does not have to read its input.
            _ = pipe.write_all(input.as_bytes()).await;
        }
        child.wait().await.inspect(|_| group.release())
    };
    let why = match timeout(DELIVERY_TIMEOUT, run).await {
        Ok(Ok(status)) if status.success() => return Ok(()),
        Ok(Ok(status)) => format!("ended with {status}"),
        Ok(Err(error)) => format!("cannot be run: {error}"),
        Err(_) => format!("did not finish within {}", format_duration(DELIVERY_TIMEOUT.as_secs())),
    };
    Err(Refusal::new(Class::Failed, codes::NOT_DELIVERED, format!("an alert was not delivered: {program} {why}")))
}

fn format_email(to: &str, notice: &Notice) -> String {
    let mut subject = notice.subject.clone();
    if !subject.is_ascii() || subject.contains("=?") {
        // RFC 2047: an encoded word must not split a character, and a line is limited to 76 bytes.
        let chars: Vec<char> = subject.chars().collect();
        let word = |chunk: &[char]| format!("=?UTF-8?B?{}?=", BASE64.encode(String::from_iter(chunk).as_bytes()));
        subject = chars.chunks(9).map(word).collect::<Vec<_>>().join("\n ");
    }
    let mail_style = Style { width: Some(76), ..Style::default() };
    let text: String = notice.text.lines().map(|line| mail_style.paragraph("", line)).collect();
    format!(
        "To: {to}\nSubject: {subject}\nAuto-Submitted: auto-generated\nMIME-Version: 1.0\n\
         Content-Type: text/plain; charset=utf-8\nContent-Transfer-Encoding: 8bit\n\n{text}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hook_that_is_abandoned_is_killed_with_the_programs_that_it_started() {
        let (mut output, pipe) = std::io::pipe().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 1000 & echo >&2; wait"]).stderr(pipe);
        let started =
            tokio::task::spawn_blocking(move || std::io::Read::read_exact(&mut output, &mut [0]).map(|()| output));
        let output = tokio::select! {
            result = run_with_input(&mut command, "") => panic!("{result:?}"),
            output = started => output.unwrap().unwrap(),
        };
        drop(command);
        // The pipe ends only when `sleep` has exited too.
        assert_eq!(std::io::read_to_string(output).unwrap(), "");
    }

    #[tokio::test]
    async fn missed_alert_is_retried_after_each_restart_until_it_is_delivered() {
        let directory = tempfile::tempdir().unwrap();
        let level = landfall_api::shapes::doctor::Level::Critical;
        let notice = Notice { level, subject: "r1 is down".into(), text: String::new(), findings: Vec::new() };
        Retries { missed: [(Channel::Hook, notice)].into(), ..Retries::load(Some(directory.path())) }.save();
        for (hook, expected) in [("false", Some(false)), ("true", Some(true)), ("true", None)] {
            let to = Recipients { mail: None, hook: Some(hook.into()) };
            let mut restarted = Retries::load(Some(directory.path()));
            let (outcomes, _) = Box::pin(restarted.deliver(None, &to, Duration::from_secs(300))).await;
            assert_eq!(outcomes.first().map(|(_, result)| result.is_ok()), expected, "{hook}");
        }
    }

    #[test]
    fn email_subject_is_encoded_and_cannot_inject_headers() {
        let mail = |subject: &str| {
            let level = landfall_api::shapes::doctor::Level::Ok;
            format_email(
                "a@b",
                &with_local_times(Notice { level, subject: subject.into(), text: String::new(), findings: Vec::new() }),
            )
        };
        assert!(mail("x\nBcc: c@d").starts_with("To: a@b\nSubject: x\\nBcc: c@d\nAuto"));
        assert!(mail("Büro").starts_with("To: a@b\nSubject: =?UTF-8?B?QsO8cm8=?=\nAuto"));
    }
}
