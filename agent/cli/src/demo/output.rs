//! The output of the demo: plain lines on standard output.

use std::cell::{Cell, RefCell};
use std::io::{Write, stdout};
use std::time::{Duration, Instant};

use landfall_proto::Refusal;

/// The column at which lines are wrapped.
const WIDTH: usize = 100;

/// Prints the steps and measures their time.
#[derive(Debug)]
pub struct Output {
    began: Instant,
    number: Cell<Option<usize>>,
    held: RefCell<Vec<(String, Duration)>>,
}

impl Output {
    /// Creates the output and starts timing the demo.
    pub fn open() -> Self {
        Self { began: Instant::now(), number: Cell::new(None), held: RefCell::default() }
    }

    /// Runs one step and prints its heading, its own output and how long it took. The first step is number 0.
    pub async fn step(&self, title: &str, run: impl Future<Output = Result<(), Refusal>>) -> Result<(), Refusal> {
        let number = self.number.get().map_or(0, |last| last + 1);
        self.number.set(Some(number));
        line(&format!("\n{number}. {title}"));
        let began = Instant::now();
        run.await?;
        let took = began.elapsed();
        line(&format!("   OK, {} ms", took.as_millis()));
        self.held.borrow_mut().push((title.to_owned(), took));
        Ok(())
    }

    /// Prints an explanation of the current step.
    pub fn explain(&self, text: &str) {
        wrapped("   ", "   ", text);
    }

    /// Prints a command as a user would type it on `node`.
    pub fn command(&self, node: &str, words: &str) {
        line(&format!("   {node}$ landfall {words}"));
    }

    /// Prints a result.
    pub fn result(&self, text: &str) {
        wrapped("      ", "      ", text);
    }

    /// Prints the error that ended the demo.
    pub fn failed(&self, refusal: &Refusal) {
        match self.number.get() {
            None => line(&format!("\nThe demo did not start: {refusal}")),
            Some(number) => line(&format!("\n   FAILED in step {number}: {refusal}")),
        }
    }

    /// Prints the last lines of a process's log, after a failure.
    pub fn log(&self, of: &str, tail: &[String]) {
        line(&format!("\n--- the last lines of {of}"));
        tail.iter().for_each(|text| line(text));
    }

    /// Prints the total time and, if the demo succeeded, the time of each step.
    pub fn close(&self, well: bool) {
        let took = self.began.elapsed();
        if !well {
            line(&format!("\nAll processes are stopped and all files removed, after {:.1} s.", took.as_secs_f64()));
            return;
        }
        line("");
        for (number, (title, took)) in self.held.borrow().iter().enumerate() {
            line(&format!("   {:>2}. {:>6} ms  {title}", number, took.as_millis()));
        }
        let seconds = took.as_secs_f64();
        line(&format!("\nEvery step succeeded, in {seconds:.1} s. All processes are stopped and all files removed."));
    }
}

/// Prints a line, ignoring write errors. If the terminal is closed, the exit code still reports the result.
fn line(text: &str) {
    let _ = writeln!(stdout(), "{text}");
}

fn wrapped(first: &str, further: &str, text: &str) {
    let mut current = first.to_owned();
    let mut empty = true;
    for word in text.split_whitespace() {
        if !empty && current.chars().count() + 1 + word.chars().count() > WIDTH {
            line(&current);
            further.clone_into(&mut current);
            empty = true;
        }
        if !empty {
            current.push(' ');
        }
        current.push_str(word);
        empty = false;
    }
    line(&current);
}

/// Formats a byte count in whole bytes, KiB or MiB.
pub fn bytes(count: u64) -> String {
    match count {
        0..10_240 => format!("{count} bytes"),
        10_240..10_485_760 => format!("{} KiB", count / 1024),
        _ => format!("{} MiB", count / 1_048_576),
    }
}
