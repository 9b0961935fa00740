//! Collects the output of `virsh event`.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use landfall_kit::process::eventually;

use crate::site::Host;

/// A `virsh event` process that reports all events until libvirtd exits.
pub struct Events {
    virsh: Child,
    lines: Arc<Mutex<Vec<String>>>,
    listener: Option<JoinHandle<()>>,
}

impl Events {
    /// Starts `virsh event` on `host`, and returns once it is subscribed.
    pub fn of(host: &Host) -> Self {
        let mut command = host.command("virsh");
        command.args(["-q", "-c", "qemu:///system", "event", "--all", "--loop"]);
        let mut virsh = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("nsenter");
        let told = BufReader::new(virsh.stdout.take().expect("a pipe"));
        let lines = Arc::new(Mutex::new(Vec::new()));
        let heard = Arc::clone(&lines);
        let listener = std::thread::spawn(move || {
            for line in told.lines().map_while(Result::ok) {
                heard.lock().unwrap_or_else(PoisonError::into_inner).push(line);
            }
        });
        let events = Self { virsh, lines, listener: Some(listener) };
        // `virsh` does not signal that it is subscribed, so trigger events until one is reported.
        eventually(Duration::from_secs(20), "the first event", || {
            let xml = host.folder().join("greeting.xml");
            std::fs::write(&xml, crate::machine::xml("greeting", &[], "")).expect("test directory I/O");
            host.virsh(&["define", crate::machine::path(&xml)]);
            host.virsh(&["undefine", "greeting"]);
            events.heard("greeting")
        });
        events
    }

    /// Returns true if an event line containing `words` was received.
    pub fn heard(&self, words: &str) -> bool {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner).iter().any(|line| line.contains(words))
    }

    /// Waits until `virsh` exits by itself.
    pub fn wait_ended(&mut self) {
        eventually(Duration::from_secs(20), "`virsh event` to end", || self.virsh.try_wait().expect("child process"));
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        self.virsh.kill().ok();
        self.virsh.wait().ok();
        if let Some(listener) = self.listener.take() {
            listener.join().ok();
        }
    }
}
