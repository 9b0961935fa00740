//! `landfall notify`: delivers the agent's alerts by email or hook program. It runs as a separate process because mail
//! programs fail in the agent's sandbox.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use data_encoding::BASE64;
use hyper::Method;
use landfall_api::client::Patience;
use landfall_api::shapes::notice::{INSTALL_SENDMAIL, Notice, NoticeDue, NoticePoll, sendmail};
use landfall_proto::{Class, Refusal};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::codes;
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::table::printable;

/// The timeout for sendmail or the hook program.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay between polls while the agent is unreachable.
const RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// The number of poll intervals to wait after an alert could not be delivered to any recipient.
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
}

pub(crate) async fn run(args: &Notify, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let (mut delivered, mut last_failure) = (false, None);
    loop {
        let hook = std::path::absolute(&args.hook).ok().filter(|hook| hook.exists());
        let poll = NoticePoll { hook: hook.is_some(), delivered, test: args.test };
        let answer = session.client().send(Method::POST, "/v1/notices", Some(&poll), Patience::Quick).await;
        let NoticeDue { notice, mail, again_seconds } = match answer.and_then(|answer| answer.shape()) {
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
        (delivered, last_failure) = (false, None);
        let Some(notice) = notice.map(with_local_times) else {
            sleep(Duration::from_secs(again_seconds)).await;
            continue;
        };
        let mut errors = Vec::new();
        for (channel, outcome) in deliver(&notice, mail.as_deref(), hook.as_deref()).await {
            delivered |= outcome.is_ok();
            match outcome {
                Ok(()) => session.console().write_data(format!("{channel}: {}\n", notice.subject).as_bytes())?,
                Err(error) => errors.push(error),
            }
        }
        if args.test {
            errors.extend((!delivered && errors.is_empty()).then(|| no_recipient_error(&args.hook)));
            return if errors.is_empty() { Ok(()) } else { Err(errors.into()) };
        }
        let priority = if std::env::var_os("JOURNAL_STREAM").is_some() { "<3>" } else { "" };
        errors.iter().for_each(|error| session.console().message(&format!("{priority}{error}\n")));
        if !delivered {
            sleep(Duration::from_secs(again_seconds * RETRY_POLLS)).await;
        }
    }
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

async fn deliver(notice: &Notice, mail: Option<&str>, hook: Option<&Path>) -> Vec<(String, Result<(), Refusal>)> {
    let mut outcomes = Vec::new();
    if let Some(to) = mail {
        let mut command = Command::new(sendmail().unwrap_or_else(|| "sendmail".into()));
        let send_result = run_with_input(command.args(["-i", "-t"]), &format_email(to, notice)).await;
        outcomes.push((format!("mailed to {to}"), send_result.map_err(|error| error.remedy(INSTALL_SENDMAIL))));
    }
    if let Some(hook) = hook {
        let mut command = Command::new(hook);
        command.arg(&notice.subject).env("LANDFALL_NOTICE", serde_json::to_string(notice).unwrap_or_default());
        let remedy =
            "make sure that the hook program is executable and exits with 0, then run `landfall notify --test`";
        outcomes.push((
            format!("passed to {}", hook.display()),
            run_with_input(&mut command, &notice.text).await.map_err(|error| error.remedy(remedy)),
        ));
    }
    outcomes
}

/// Runs `command` with `input` on its standard input. Standard error is inherited.
async fn run_with_input(command: &mut Command, input: &str) -> Result<(), Refusal> {
    let program = command.as_std().get_program().to_string_lossy().into_owned();
    let run = async {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).kill_on_drop(true).spawn()?;
        if let Some(mut pipe) = child.stdin.take() {
            // Ignore write errors, because a hook does not have to read its input.
            _ = pipe.write_all(input.as_bytes()).await;
        }
        child.wait().await
    };
    let why = match timeout(DELIVERY_TIMEOUT, run).await {
        Ok(Ok(status)) if status.success() => return Ok(()),
        Ok(Ok(status)) => format!("ended with {status}"),
        Ok(Err(error)) => format!("cannot be run: {error}"),
        Err(_) => format!("did not finish within {} s", DELIVERY_TIMEOUT.as_secs()),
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

    #[test]
    fn a_name_cannot_add_a_header() {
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
