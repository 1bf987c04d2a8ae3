//! Generates a name for an unnamed job from the name of its script and the next free number.

use tonic::{Code, Status};
use trainyard_proto::v1::ListJobsRequest;
use trainyard_runtime::client::new_request_id;
use trainyard_shared::job::programs::Program;

use crate::api::Api;
use crate::args::job_name::starting_with;
use crate::output::text::last_segment;

/// Longest part before the number.
const STEM: usize = 40;
/// Newest jobs that are looked at for the last number.
const LOOK: u32 = 20;
/// Numbers that are tried: others may submit at the same time.
const TRIES: u32 = 20;

/// The base of the job's name: `train` for `python /srv/train.py --lr 1`.
pub(super) fn stem(command: &[String]) -> String {
    let words = command.iter().flat_map(|word| word.split_whitespace());
    let words = words.filter(|word| !word.starts_with('-') && !word.contains('='));
    let mut found = String::new();
    for word in words {
        let file = word.rsplit('/').next().unwrap_or(word);
        let stem = file.split('.').next().unwrap_or(file);
        found = stem.chars().map(allowed).take(STEM).collect();
        found = found.trim_matches('-').to_owned();
        let launcher = found.trim_end_matches(|c: char| c.is_ascii_digit());
        let runs_script = matches!(
            Program::of(launcher),
            Some(Program::Shell | Program::Torchrun | Program::Mpirun)
        );
        if !found.is_empty() && !runs_script && !["python", "env"].contains(&launcher) {
            break;
        }
    }
    if found.is_empty() {
        "run".to_owned()
    } else {
        found
    }
}

fn allowed(character: char) -> char {
    match character {
        c if c.is_ascii_alphanumeric() || c == '_' => c,
        _ => '-',
    }
}

/// Calls `create` with the next free name in the experiment `parent`. Returns that name and the
/// response.
pub(super) async fn create<T>(
    api: &Api,
    stem: &str,
    parent: &str,
    create: impl AsyncFn(String) -> Result<T, Status>,
) -> Result<(String, T), Status> {
    let first = last_number(api, stem, parent).await?.saturating_add(1);
    for number in first..first.saturating_add(TRIES) {
        let id = format!("{stem}-{number}");
        match create(id.clone()).await {
            Err(status) if status.code() == Code::AlreadyExists => {}
            answer => return Ok((id, answer?)),
        }
    }
    let unique: String = new_request_id().chars().take(8).collect();
    let id = format!("{stem}-{unique}");
    Ok((id.clone(), create(id).await?))
}

/// The highest number among the newest jobs of that stem; 0: there is none.
async fn last_number(api: &Api, stem: &str, parent: &str) -> Result<u32, Status> {
    let mut request = ListJobsRequest {
        parent: parent.to_owned(),
        filter: starting_with(stem),
        order_by: "creation_time desc".to_owned(),
        page_size: LOOK,
        ..ListJobsRequest::default()
    };
    // A page can be empty without being the last one.
    let jobs = loop {
        let page = api.list_jobs(request.clone()).await?;
        if !page.jobs.is_empty() || page.next_page_token.is_empty() {
            break page.jobs;
        }
        request.page_token = page.next_page_token;
    };
    // A name that was used again ends with the number of its job instead.
    let counted = (jobs.iter()).filter(|job| job.spec.iter().all(|spec| spec.if_exists == 0));
    let numbers = counted.filter_map(|job| {
        let number = last_segment(&job.name).strip_prefix(stem)?;
        // The jobs of an array have their index after the number.
        let number = number.strip_prefix('-')?.split('-').next()?;
        number.parse::<u32>().ok()
    });
    Ok(numbers.max().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_named_after_its_script() {
        for (command, name) in [
            ("python /srv/train.py --lr 1", "train"),
            ("python3.12 -u my.script.py", "my"),
            ("nvidia-smi -L", "nvidia-smi"),
            ("env A=1 bash", "bash"),
            ("python -m pkg", "pkg"),
            ("../%%", "run"),
        ] {
            let words: Vec<String> = command.split(' ').map(str::to_owned).collect();
            assert_eq!(stem(&words), name, "{command}");
            assert_eq!(stem(&[command.to_owned()]), name, "{command}");
        }
    }
}
