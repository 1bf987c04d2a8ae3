//! Finds the exception that made a task fail, in the end of its output. Pure.

/// What gloo, NCCL and PyTorch's store say when a peer is gone, in lower case.
pub(super) const PEER_LOST: [&str; 5] = [
    "connection closed by peer",
    "connection closed by remote peer",
    "connection reset by peer",
    "remote process exited",
    "failed to recv, got 0 bytes",
];
/// How torchrun reports the first of its ranks that failed.
pub(super) const FIRST_RANK: &str = "failed (exitcode: ";
/// The exception of a torchrun that does not restart its ranks.
const RANK_FAILED: &str = "ChildFailedError";
/// The exceptions of a torchrun whose peers have given up.
const RENDEZVOUS_ERRORS: [&str; 2] = ["RendezvousClosedError", "RendezvousConnectionError"];
/// Exceptions by which launchers report that a rank failed or that they were stopped.
const LAUNCHER_ERRORS: [&str; 5] = [
    RANK_FAILED,
    "SignalException",
    "ProcessRaisedException",
    RENDEZVOUS_ERRORS[0],
    RENDEZVOUS_ERRORS[1],
];
/// Text that shows that several ranks wrote to the log.
const SEVERAL_RANKS: [&str; 6] = [
    FIRST_RANK,
    "[rank",
    "]<stderr>:",
    "mpirun ",
    "prterun ",
    "MPI_ABORT",
];
/// How Python introduces an exception that replaces the one before.
const CHAINED: [&str; 2] = [
    "During handling of the above",
    "The above exception was the direct cause",
];
/// An exception with more lines after it was handled, and is not the cause. Other ranks and their
/// launcher print more than one process.
const LINES_AFTER: usize = 40;
const LINES_AFTER_RANKS: usize = 2_000;

/// Whether several ranks wrote the output.
pub(super) fn has_ranks(output: &str) -> bool {
    SEVERAL_RANKS.iter().any(|text| output.contains(text))
}

/// The output of one torchrun without the runs after which it restarted its ranks. It reports a
/// failure once for each run, after the ranks have exited.
pub(super) fn last_run(output: &str) -> &str {
    let mut rests = output
        .rmatch_indices(FIRST_RANK)
        .map(|(start, _)| &output[start + FIRST_RANK.len()..]);
    let Some(rest) = rests.next() else {
        return output;
    };
    // The last run has no report if torchrun was stopped first, or failed in its rendezvous.
    let has_restarted = !rest.contains(RANK_FAILED)
        && (cause(rest, true).is_some() || RENDEZVOUS_ERRORS.iter().any(|it| rest.contains(it)));
    if has_restarted {
        rest
    } else {
        rests.next().unwrap_or(output)
    }
}

/// The last exception of a single process. Of several ranks, the first exception that is not a
/// consequence of another rank's failure.
pub(super) fn cause(output: &str, has_ranks: bool) -> Option<&str> {
    let recent = if has_ranks {
        LINES_AFTER_RANKS
    } else {
        LINES_AFTER
    };
    let lines: Vec<&str> = output
        .split(['\n', '\r'])
        .filter(|line| !line.trim().is_empty())
        .collect();
    let mut found: Vec<(&str, &str)> = Vec::new();
    let mut in_traceback = false;
    for (index, line) in lines.iter().enumerate() {
        let (rank, text) = split_rank(line);
        if CHAINED.iter().any(|words| text.starts_with(words)) {
            if let Some(replaced) = found.iter().rposition(|(other, _)| *other == rank) {
                found.remove(replaced);
            }
        } else if index + recent >= lines.len() && is_exception(text, in_traceback) {
            found.push((rank, text.trim()));
        }
        in_traceback = text.starts_with("  File \"") || in_traceback && text.starts_with(' ');
    }
    let mut found = found.into_iter().map(|(_, text)| text);
    if !has_ranks {
        return found.next_back();
    }
    let found: Vec<&str> = found
        .filter(|text| !LAUNCHER_ERRORS.iter().any(|name| text.contains(name)))
        .collect();
    let is_own = |text: &&str| {
        let lower = text.to_lowercase();
        !PEER_LOST.iter().any(|words| lower.contains(words))
    };
    // A rank that a signal killed prints nothing.
    let killed = lines.iter().find_map(|line| {
        let report = &line[line.find(FIRST_RANK)?..];
        let report = report.split(" of binary").next()?;
        report[FIRST_RANK.len()..]
            .starts_with('-')
            .then_some(report)
    });
    let own = found.iter().copied().find(is_own);
    own.or(killed).or(found.first().copied())
}

/// Splits off the prefixes of launchers, such as `[rank3]: ` and `[1,0]<stderr>:`.
fn split_rank(line: &str) -> (&str, &str) {
    let mut text = line;
    while let Some((prefix, rest)) = text.split_once(':')
        && prefix.starts_with('[')
        && prefix.ends_with([']', '>'])
        && !prefix.contains(' ')
    {
        text = rest
            .strip_prefix(' ')
            .filter(|_| prefix.starts_with("[rank"))
            .unwrap_or(rest);
    }
    line.split_at(line.len() - text.len())
}

/// Whether the line is the last of a Python traceback, an uncaught C++ exception, or a failed check
/// of Caffe.
fn is_exception(line: &str, ends_traceback: bool) -> bool {
    let name = line.split(':').next().unwrap_or_default();
    let is_name = !name.is_empty()
        && name
            .chars()
            .all(|c| c.is_alphanumeric() || "_.<>".contains(c));
    let class = name.rsplit('.').next().unwrap_or_default();
    let is_class = class.starts_with(char::is_uppercase) && class.contains(char::is_lowercase);
    let has_suffix = ["Error", "Exception"]
        .iter()
        .any(|suffix| class.ends_with(suffix));
    is_name && is_class && (ends_traceback || has_suffix && name != "Error")
        || line.starts_with("  what():")
        || line.starts_with('F') && line.contains("] Check failed: ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cause(output: &str) -> Option<&str> {
        super::cause(output, has_ranks(output))
    }

    fn traceback(prefix: &str, last: &str) -> String {
        let lines = [
            "Traceback (most recent call last):",
            "  File \"t.py\", line 1, in <module>",
            "    run()",
            last,
        ];
        lines.map(|line| format!("{prefix}{line}\n")).concat()
    }

    #[test]
    fn the_last_exception_of_a_process_is_the_cause() {
        let log = traceback("", "KeyError: 'a'") + &traceback("", "data.BadShard: 7") + "exiting\n";
        assert_eq!(cause(&log), Some("data.BadShard: 7"));
        assert_eq!(
            cause(&traceback("", "AssertionError")),
            Some("AssertionError")
        );
        assert_eq!(
            cause("  what():  std::bad_alloc\n"),
            Some("what():  std::bad_alloc")
        );
        assert_eq!(cause(&(log + &"step\n".repeat(LINES_AFTER))), None);
        assert_eq!(cause("UserWarning: slow\nINFO: done\n"), None);
    }

    #[test]
    fn the_first_own_exception_of_several_ranks_is_the_cause() {
        let lost = traceback("[rank0]: ", "RuntimeError: Connection closed by peer");
        let handled = traceback("[rank1]: ", "KeyError: 'a'");
        let own = traceback("[rank1]: ", "ValueError: bad batch");
        let later = traceback("[rank2]: ", "RuntimeError: barrier");
        let launcher = |status| {
            let error = traceback(
                "",
                "torch.distributed.elastic.multiprocessing.errors.ChildFailedError: ",
            );
            format!(
                "E api.py:882] failed (exitcode: {status}) local_rank: 1 (pid: 9) of binary: python\n{error}"
            )
        };
        let log = format!(
            "{lost}{handled}[rank1]: {}\n{own}{later}{}",
            CHAINED[0],
            launcher(1)
        );
        assert_eq!(cause(&log), Some("ValueError: bad batch"));
        assert_eq!(
            cause(&(lost.clone() + &launcher(-11))),
            Some("failed (exitcode: -11) local_rank: 1 (pid: 9)")
        );
        assert_eq!(
            cause(&(lost + &launcher(1))),
            Some("RuntimeError: Connection closed by peer")
        );
        let tagged = traceback("[1,1]<stderr>:", "OSError: first")
            + &traceback("[1,0]<stderr>:", "OSError: second");
        assert_eq!(cause(&tagged), Some("OSError: first"));
    }

    #[test]
    fn a_failure_before_a_restart_is_not_the_cause() {
        let report = |status| format!("E api.py:882] failed (exitcode: {status}) local_rank: 0\n");
        let error = |last: &str| traceback("", last);
        let (gives_up, own) = (error("errors.ChildFailedError: "), error("OSError: last"));
        let killed = Some("failed (exitcode: -9) local_rank: 0");
        for recovered in [error("KeyError: 'a'") + &report(1), report(-11)] {
            for (last, expected) in [
                (
                    format!("{own}{}{gives_up}", report(1)),
                    Some("OSError: last"),
                ),
                (format!("{own}{}", report(1)), Some("OSError: last")),
                (
                    own.clone() + &error("api.SignalException: 15"),
                    Some("OSError: last"),
                ),
                (report(-9) + &gives_up, killed),
                (report(3) + &gives_up, None),
                (error("api.RendezvousClosedError"), None),
            ] {
                let log = format!("{recovered}{recovered}{last}");
                assert_eq!(super::cause(last_run(&log), true), expected, "{log}");
            }
        }
        let only = format!("{own}{}{gives_up}", report(1));
        assert_eq!(last_run(&only), only);
    }
}
