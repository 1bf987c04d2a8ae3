//! The signals that can be sent to a job's processes, with their Linux numbers. Pure.

const SIGNALS: [(&str, i32); 6] = [
    ("SIGHUP", 1),
    ("SIGINT", 2),
    ("SIGQUIT", 3),
    ("SIGUSR1", 10),
    ("SIGUSR2", 12),
    ("SIGTERM", 15),
];

/// Number of the signal; `None`: no job may name it.
#[must_use]
pub fn number(name: &str) -> Option<i32> {
    let known = SIGNALS.iter().find(|(known, _)| *known == name)?;
    Some(known.1)
}

/// All names, for a sentence.
#[must_use]
pub fn names() -> String {
    SIGNALS.map(|(name, _)| name).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_go_by_their_full_names() {
        assert_eq!(number("SIGUSR1"), Some(10));
        assert_eq!(number("USR1"), None);
        assert_eq!(number("SIGKILL"), None, "nothing could be saved");
        assert!(names().ends_with("SIGUSR2, SIGTERM"));
    }
}
