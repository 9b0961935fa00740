//! The output of the demo: plain lines on standard output.

use std::cell::{Cell, RefCell};
use std::io::{Write, stdout};
use std::time::{Duration, Instant};

use landfall_proto::Refusal;

/// The column at which lines are wrapped.
const WRAP_WIDTH: usize = 100;

/// Prints the steps and measures their time.
#[derive(Debug)]
pub struct Output {
    started: Instant,
    step_number: Cell<Option<usize>>,
    step_times: RefCell<Vec<(String, Duration)>>,
}

impl Output {
    /// Creates the output and starts timing the demo.
    pub fn open() -> Self {
        Self { started: Instant::now(), step_number: Cell::new(None), step_times: RefCell::default() }
    }

    /// Runs one step and prints its heading, its own output and how long it took. The first step is number 0.
    pub async fn step(&self, title: &str, run: impl Future<Output = Result<(), Refusal>>) -> Result<(), Refusal> {
        let number = self.step_number.get().map_or(0, |last| last + 1);
        self.step_number.set(Some(number));
        print_line(&format!("\n{number}. {title}"));
        let started = Instant::now();
        run.await?;
        let elapsed = started.elapsed();
        print_line(&format!("   OK, {} ms", elapsed.as_millis()));
        self.step_times.borrow_mut().push((title.to_owned(), elapsed));
        Ok(())
    }

    /// Prints an explanation of the current step.
    pub fn explain(&self, text: &str) {
        print_wrapped("   ", text);
    }

    /// Prints a command as a user would type it on `node`.
    pub fn command(&self, node: &str, words: &str) {
        print_line(&format!("   {node}$ landfall {words}"));
    }

    /// Prints a result.
    pub fn result(&self, text: &str) {
        print_wrapped("      ", text);
    }

    /// Prints the error that ended the demo.
    pub fn failed(&self, refusal: &Refusal) {
        match self.step_number.get() {
            None => print_line(&format!("\nThe demo did not start: {refusal}")),
            Some(number) => print_line(&format!("\n   FAILED in step {number}: {refusal}")),
        }
    }

    /// Prints the last lines of a process's log, after a failure.
    pub fn log(&self, title: &str, tail: &[String]) {
        print_line(&format!("\n--- the last lines of {title}"));
        tail.iter().for_each(|text| print_line(text));
    }

    /// Prints the total time and, if the demo succeeded, the time of each step.
    pub fn close(&self, succeeded: bool) {
        let elapsed = self.started.elapsed();
        if !succeeded {
            print_line(&format!(
                "\nAll processes are stopped and all files removed, after {:.1} s.",
                elapsed.as_secs_f64()
            ));
            return;
        }
        print_line("");
        for (number, (title, elapsed)) in self.step_times.borrow().iter().enumerate() {
            print_line(&format!("   {:>2}. {:>6} ms  {title}", number, elapsed.as_millis()));
        }
        let seconds = elapsed.as_secs_f64();
        print_line(&format!(
            "\nEvery step succeeded, in {seconds:.1} s. All processes are stopped and all files removed."
        ));
    }
}

/// Prints a line, ignoring write errors. If the terminal is closed, the exit code still reports the result.
fn print_line(text: &str) {
    let _ = writeln!(stdout(), "{text}");
}

fn print_wrapped(indent: &str, text: &str) {
    let mut line = String::new();
    for word in text.split_whitespace() {
        if !line.is_empty() && indent.len() + line.chars().count() + word.chars().count() > WRAP_WIDTH {
            print_line(&format!("{indent}{}", line.trim_end()));
            line.clear();
        }
        line += &format!("{word} ");
    }
    print_line(&format!("{indent}{}", line.trim_end()));
}
