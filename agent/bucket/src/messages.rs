//! Interprets the error messages of rclone.

/// An empty prefix. Listing it checks the server, the keys and the bucket at little cost.
pub const PROBE: &str = ".trainyard-probe";
const MAX_CHARACTERS: usize = 500;

/// The HTTP status in a message. 0: no response.
fn status(message: &str) -> u32 {
    let after = ["StatusCode: ", "RESPONSE "]
        .iter()
        .find_map(|mark| message.split_once(mark));
    after
        .and_then(|(_, rest)| rest.get(..3)?.parse().ok())
        .unwrap_or(0)
}

/// Whether waiting may help.
#[must_use]
pub fn is_outage(message: &str) -> bool {
    let signs = [
        "dial tcp",
        "read tcp",
        "write tcp",
        "timeout",
        "deadline exceeded",
        "EOF",
        "connection",
    ];
    match status(message) {
        0 => signs.iter().any(|sign| message.contains(sign)),
        status => matches!(status, 408 | 429 | 500 | 502..),
    }
}

/// The last message of a log in one short line, without signatures.
#[must_use]
pub fn last_message(log: &str) -> String {
    let marks = [
        "ERROR : ",
        "CRITICAL: ",
        "NOTICE: ",
        "last error was: ",
        "ListJSON: ",
    ];
    let ends = marks
        .iter()
        .filter_map(|mark| Some(log.rfind(mark)? + mark.len()));
    let words = log[ends.max().unwrap_or(0)..].split_whitespace();
    let words = words.filter(|word| !word.starts_with("---"));
    let words = words.filter_map(|word| {
        let end = word.find('?').filter(|_| word.contains("://"));
        word[..end.unwrap_or(word.len())].split("sig=").next()
    });
    let line = words.collect::<Vec<_>>().join(" ");
    let printable = line.chars().filter(|character| !character.is_control());
    printable.take(MAX_CHARACTERS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_has_no_signature() {
        let log = "ERROR : PUT https://h/c?sv=1&sig=hunter2\n------\nRESPONSE 403: no\n";
        assert_eq!(last_message(log), "PUT https://h/c RESPONSE 403: no");
    }

    #[test]
    fn a_busy_or_unreachable_store_is_an_outage() {
        for reason in [
            "StatusCode: 503, busy",
            "StatusCode: 429, slow",
            "StatusCode: 0, dial tcp",
        ] {
            assert!(is_outage(reason));
        }
        assert!(!is_outage("StatusCode: 0, x509: unknown authority"));
    }
}
