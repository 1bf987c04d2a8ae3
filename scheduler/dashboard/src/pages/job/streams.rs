//! Tells the stream and the rank of a log file from its name, and chooses the file to show first.
//! Pure.

use trainyard_proto::v1::{BatchAiError, FileInfo};

/// The streams, in the order in which they are offered.
pub(super) const STREAMS: [&str; 2] = ["stdout", "stderr"];

/// `stderr-3.txt` has the stream `stderr` and the rank `-3`. `None` for any other kind of file.
pub(super) fn parse(file: &str) -> Option<(&'static str, &str)> {
    let name = file.strip_suffix(".txt")?;
    let found = STREAMS
        .into_iter()
        .find_map(|stream| Some((stream, name.strip_prefix(stream)?)));
    found.filter(|(_, rank)| rank.is_empty() || rank.starts_with('-'))
}

/// The reverse of [`parse`].
pub(super) fn name(stream: &str, rank: &str) -> String {
    format!("{stream}{rank}.txt")
}

/// The ranks that have a file: by number, then by name, and the job preparation last.
pub(super) fn ranks(files: &[FileInfo]) -> Vec<&str> {
    let mut ranks: Vec<&str> = files
        .iter()
        .filter_map(|it| Some(parse(&it.name)?.1))
        .collect();
    ranks.sort_by_key(|rank| {
        let text = rank.trim_start_matches('-');
        let number = if text.is_empty() {
            0
        } else {
            let position = text.split_once('.').map_or(text, |(position, _)| position);
            position.parse().unwrap_or(u64::MAX)
        };
        (
            text.starts_with("job_prep"),
            text.starts_with("ps-"),
            number,
            *rank,
        )
    });
    ranks.dedup();
    ranks
}

/// A rank in words.
pub(super) fn label(rank: &str) -> String {
    match rank.trim_start_matches('-') {
        "" => "Job".to_owned(),
        number if number.split('.').all(|part| part.parse::<u32>().is_ok()) => {
            format!("Rank {number}")
        }
        other => other.replacen("job_prep", "Preparation", 1),
    }
}

/// The stderr file of the task that failed first.
pub(super) fn of_error(errors: &[BatchAiError]) -> Option<&str> {
    let detail = errors
        .first()?
        .details
        .iter()
        .find(|it| it.name == "file")?;
    Some(&detail.value)
}

pub(super) fn find<'a>(files: &'a [FileInfo], name: &str) -> Option<&'a FileInfo> {
    files.iter().find(|file| file.name == name)
}

/// A file of the failed rank, or else of the first rank: the first of `streams` that is not empty.
pub(super) fn choose<'a>(
    files: &'a [FileInfo],
    errors: &[BatchAiError],
    streams: [&str; 2],
) -> Option<&'a FileInfo> {
    let all = ranks(files);
    let failed = of_error(errors).and_then(parse).map(|(_, rank)| rank);
    let rank = failed
        .filter(|rank| all.contains(rank))
        .or(all.first().copied())?;
    let own = streams
        .into_iter()
        .filter_map(|stream| find(files, &name(stream, rank)));
    own.min_by_key(|file| file.size_bytes == 0)
}

#[cfg(test)]
mod tests {
    use trainyard_shared::job::accessors::detail;

    use super::*;

    #[test]
    fn the_first_file_is_of_the_failed_rank_and_not_empty() {
        let files = [
            ("execution.log", 1),
            ("stderr-10.txt", 1),
            ("stderr-2.txt", 1),
            ("stdout-10.txt", 1),
            ("stdout-2.txt", 0),
            ("stdout-job_prep.txt", 1),
            ("stdouts.txt", 1),
        ];
        let files = files.map(|(name, size_bytes)| FileInfo {
            name: name.to_owned(),
            size_bytes,
            ..FileInfo::default()
        });
        let labels: Vec<String> = ranks(&files).into_iter().map(label).collect();
        assert_eq!(labels, ["Rank 2", "Rank 10", "Preparation"]);
        assert_eq!(choose(&files, &[], STREAMS).unwrap().name, "stderr-2.txt");
        let error = BatchAiError {
            details: vec![detail("file", "stderr-10.txt")],
            ..BatchAiError::default()
        };
        assert_eq!(
            choose(&files, &[error], STREAMS).unwrap().name,
            "stdout-10.txt"
        );
    }
}
