//! Asks what is to become of a job after Ctrl-C.

use std::io::{BufRead, Write};

use crate::output::console::note;

/// See the head of this file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Choice {
    /// The job goes on without this command.
    Leave,
    /// The job is ended; this command goes on until it has.
    End,
    /// Nothing changes.
    GoOn,
}

/// The answer of a person at the terminal. Another Ctrl-C leaves, and so does the end of the input.
pub(super) async fn choice() -> Choice {
    tokio::select! {
        answer = tokio::task::spawn_blocking(read) => answer.unwrap_or(Choice::Leave),
        _ = tokio::signal::ctrl_c() => {
            note("");
            Choice::Leave
        }
    }
}

fn read() -> Choice {
    loop {
        let mut stderr = std::io::stderr().lock();
        let asked = write!(
            stderr,
            "\ntrainyard: (d)etach and let the job go on, (t)erminate it, or (c)ontinue to follow? [d] "
        );
        let asked = asked.and_then(|()| stderr.flush());
        drop(stderr);
        let mut answer = String::new();
        if asked.is_err() || !matches!(std::io::stdin().lock().read_line(&mut answer), Ok(1..)) {
            return Choice::Leave;
        }
        if let Some(choice) = meant(&answer) {
            return choice;
        }
    }
}

fn meant(answer: &str) -> Option<Choice> {
    let answer = answer.trim().to_ascii_lowercase();
    match answer.as_str() {
        "" => Some(Choice::Leave),
        word if "detach".starts_with(word) => Some(Choice::Leave),
        word if "terminate".starts_with(word) => Some(Choice::End),
        word if "continue".starts_with(word) => Some(Choice::GoOn),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_a_word_or_its_beginning() {
        for (answer, choice) in [
            ("\n", Some(Choice::Leave)),
            ("d\n", Some(Choice::Leave)),
            ("T\n", Some(Choice::End)),
            ("cont\n", Some(Choice::GoOn)),
            ("x\n", None),
        ] {
            assert_eq!(meant(answer), choice, "{answer:?}");
        }
    }
}
