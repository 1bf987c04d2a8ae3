//! The output directories that a job gets from its dependencies.

use prost::Message;
use trainyard_proto::v1::{DependencyCondition, JobDependency, JobInput, JobSpec};

use super::array_uids::member_uid;
use super::variables::reference;
use crate::violation::{FieldViolation, violation};

const NAME: &str = "TRAINYARD_INPUTS";

/// The output directory of one job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    /// Its name in `$TRAINYARD_INPUTS`.
    pub name: String,
    /// Resource name of the job, or of its set.
    pub job: String,
    /// UUID of the job.
    pub uid: String,
    /// The directory between the path prefix and `outputs`.
    pub path_segment: String,
}

/// The output of the input's job, or of each job of its array.
pub fn outputs(input: &JobInput) -> impl Iterator<Item = Output> {
    let single = (input.array_size == 0).then(|| Output {
        name: input.name.clone(),
        job: input.job.clone(),
        uid: input.uid.clone(),
        path_segment: input.path_segment.clone(),
    });
    let members = (0..input.array_size).map(|index| {
        let uid = member_uid(&input.uid, index);
        Output {
            name: format!("{}-{index}", input.name),
            job: format!("{}-{index}", input.job),
            path_segment: format!("{}-{index}/{uid}", input.job),
            uid,
        }
    });
    single.into_iter().chain(members)
}

/// Whether the job's command, variables or paths mention `TRAINYARD_INPUTS`. Such a job does not
/// start without the outputs of its succeeded dependencies.
#[must_use]
pub fn are_needed(spec: &JobSpec) -> bool {
    !spec.depends_on.is_empty() && text_of(spec).contains(NAME)
}

/// Refuses a new job without dependencies that has a path in `$TRAINYARD_INPUTS`, which would start
/// at `/`. A Slurm script is its author's own, and so is a command that submits dependent jobs.
#[must_use]
pub fn missing_dependency(spec: &JobSpec) -> Option<FieldViolation> {
    if !spec.depends_on.is_empty() || spec.slurm_settings.is_some() {
        return None;
    }
    let text = text_of(spec);
    let is_path = |(at, _)| {
        let found = reference(&text[at..]).filter(|_| !text[..at].ends_with('\\'));
        found.is_some_and(|(name, rest)| {
            name == NAME && rest.trim_start_matches('"').starts_with('/')
        })
    };
    (text.match_indices('$').any(is_path) && !text.contains("depends")).then(|| {
        let message = format!(
            "the job reads ${NAME}, but has no dependency; add --depends-on, or write ${{{NAME}:-DEFAULT}} in a shell command"
        );
        violation("dependsOn", message)
    })
}

/// All texts of a job that can affect what it runs.
fn text_of(spec: &JobSpec) -> String {
    let mut spec = spec.clone();
    spec.comment.clear();
    spec.display_name.clear();
    String::from_utf8_lossy(&spec.encode_to_vec()).into_owned()
}

/// The resource name of a dependency, if the job starts only after its success.
#[must_use]
pub fn succeeded(dependency: &JobDependency) -> Option<&str> {
    match dependency.condition() {
        DependencyCondition::Unspecified | DependencyCondition::Success => {
            Some(&dependency.job.as_ref()?.id)
        }
        DependencyCondition::End | DependencyCondition::Failure | DependencyCondition::Start => {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_or_a_variable_needs_the_inputs_and_a_comment_does_not() {
        let needs = |change: fn(&mut JobSpec, String)| {
            let mut spec = JobSpec::default();
            spec.depends_on.push(JobDependency::default());
            change(&mut spec, "${TRAINYARD_INPUTS}/prepare".to_owned());
            are_needed(&spec)
        };
        assert!(needs(|spec, text| spec.arguments.push(text)));
        assert!(needs(|spec, text| {
            spec.environment_variables.push(Default::default());
            spec.environment_variables[0].value = text;
        }));
        assert!(needs(|spec, text| {
            spec.slurm_settings.get_or_insert_default().script = text.into_bytes();
        }));
        assert!(!needs(|spec, text| spec.comment = text));
    }

    #[test]
    fn a_path_in_the_inputs_needs_a_dependency() {
        for (line, is_refused) in [
            ("cat $TRAINYARD_INPUTS/a", true),
            (r#"cat "${TRAINYARD_INPUTS}"/*/a"#, true),
            ("cat ${TRAINYARD_INPUTS:-.}/a", false),
            (r"echo \$TRAINYARD_INPUTS/a $TRAINYARD_INPUTS", false),
            (
                "trainyard run --depends-on a -- cat '$TRAINYARD_INPUTS/a'",
                false,
            ),
        ] {
            let mut spec = JobSpec::default();
            spec.custom_toolkit_settings
                .get_or_insert_default()
                .command_line = line.into();
            assert_eq!(missing_dependency(&spec).is_some(), is_refused, "{line}");
            spec.depends_on.push(JobDependency::default());
            assert_eq!(missing_dependency(&spec), None);
        }
    }
}
