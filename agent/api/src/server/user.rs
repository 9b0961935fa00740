//! Identifies the person behind a request, also if the request's process runs as root through `sudo`.
//!
//! The kernel's login UID survives `sudo`, `su` and Cockpit's administrative access, so it comes first. Containers often
//! lack it, and the agent's sandbox cannot read a caller's environment, so the client also sends `SUDO_USER`. That is
//! believed only from root, who could edit the stored history anyway.

use std::fs;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue};
use landfall_vm::aside::aside;

use crate::shapes::Caller;

const SUDO_USER_HEADER: &str = "landfall-sudo-user";
const WEB_HEADER: &str = "landfall-web";

/// The login UID of a process that belongs to no login, such as a service.
const NO_LOGIN: u32 = u32::MAX;

/// How long a request waits for its user's name. On a hung disk, it continues with the UID.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Adds what only the client knows about its user to a request.
pub(crate) fn add_headers(headers: &mut HeaderMap, is_web: bool) {
    if let Some(name) = std::env::var("SUDO_USER").ok().and_then(|name| HeaderValue::from_str(&name).ok()) {
        headers.insert(SUDO_USER_HEADER, name);
    }
    if is_web {
        headers.insert(WEB_HEADER, HeaderValue::from_static("1"));
    }
}

/// The person behind a request.
pub(super) struct User {
    /// The name and the way of access, such as `ops (sudo, web)`.
    pub(super) name: String,
    /// The UID of the process that sent the request.
    pub(super) uid: u32,
}

impl User {
    /// Identifies the user of a request that `caller` has sent with `headers`.
    pub(super) async fn identify(caller: Caller, headers: &HeaderMap) -> Self {
        // A caller within the agent's process, as in a simulation, must not depend on the machine.
        let Some(pid) = caller.pid else { return Self::new(caller.uid, None, &HeaderMap::new(), "") };
        // Parse the file directly, because a statically linked program cannot use the C library's lookups.
        let paths = [format!("/proc/{pid}/loginuid"), "/etc/passwd".to_owned()];
        let lookup = aside(move || paths.map(|path| fs::read_to_string(path).unwrap_or_default()));
        let found = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await.ok().and_then(Result::ok);
        let [login_uid, passwd] = found.unwrap_or_default();
        Self::new(caller.uid, login_uid.trim().parse().ok(), headers, &passwd)
    }

    fn new(uid: u32, login_uid: Option<u32>, headers: &HeaderMap, passwd: &str) -> Self {
        let local_name = |uid: u32| {
            let entry = passwd.lines().find(|line| line.split(':').nth(2) == Some(uid.to_string().as_str()))?;
            entry.split(':').next().map(str::to_owned)
        };
        let unnamed = |uid| Caller { uid, pid: None }.to_string();
        let claimed = headers.get(SUDO_USER_HEADER).and_then(|name| name.to_str().ok());
        let claimed = claimed.filter(|name| uid == 0 && *name != "root").map(str::to_owned);
        let sudo_user = match login_uid.filter(|login| ![uid, NO_LOGIN, 0].contains(login)) {
            Some(login) => Some(local_name(login).or(claimed).unwrap_or_else(|| unnamed(login))),
            None => claimed,
        };
        let access = match (sudo_user.is_some(), headers.contains_key(WEB_HEADER)) {
            (true, true) => " (sudo, web)",
            (true, false) => " (sudo)",
            (false, true) => " (web)",
            (false, false) => "",
        };
        let name = sudo_user.or_else(|| local_name(uid)).unwrap_or_else(|| unnamed(uid));
        Self { name: name + access, uid }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_user_comes_first_and_only_root_may_claim_a_sudo_user() {
        let passwd = "root:x:0:0::/:/bin/sh\nops:x:1000:1000::/:/bin/sh\n";
        for (uid, login_uid, claimed, is_web, expected) in [
            (0, NO_LOGIN, None, false, "root"),
            (0, 1000, None, false, "ops (sudo)"),
            (0, 1000, Some("other"), true, "ops (sudo, web)"),
            (0, NO_LOGIN, Some("ops"), false, "ops (sudo)"),
            (0, 70_000, Some("ldap-user"), false, "ldap-user (sudo)"),
            (0, 70_000, None, false, "uid 70000 (sudo)"),
            (1000, 1000, Some("other"), true, "ops (web)"),
            (1001, NO_LOGIN, Some("ops"), false, "uid 1001"),
        ] {
            let mut headers = HeaderMap::new();
            add_headers(&mut headers, is_web);
            headers.remove(SUDO_USER_HEADER);
            if let Some(name) = claimed {
                headers.insert(SUDO_USER_HEADER, HeaderValue::from_static(name));
            }
            assert_eq!(User::new(uid, Some(login_uid), &headers, passwd).name, expected);
        }
    }
}
