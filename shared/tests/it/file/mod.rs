//! Job and cluster files: real ones, wrong ones, and the same in YAML.

mod batchai;
mod budget;
mod generated;
mod mistakes;
mod originals;
mod pages;
mod resources;
mod sets;
mod syntax;
mod warnings;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use trainyard_proto::v1::{Attempt, ExecutionState, Job, JobSpec, SchedulingPriority};
use trainyard_shared::file::{self, FileErrors, Format, Parsed};
use trainyard_shared::job::toolkit::Toolkit;
use trainyard_shared::validate;

fn read(text: &str, format: Format) -> Result<Parsed<JobSpec>, FileErrors> {
    file::read("job", text, format)
}

fn yaml(value: &Value) -> String {
    trainyard_shared::text::yaml::to_string(value)
}

#[test]
fn there_is_an_example_for_every_toolkit_of_batch_ai() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples");
    let files = fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let toolkits: BTreeSet<Toolkit> = files
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "json")
        })
        .map(|path| reads_as_it_is(&path))
        .collect();
    let mut expected = BTreeSet::from(Toolkit::ALL);
    expected.remove(&Toolkit::Torchrun);
    expected.remove(&Toolkit::Slurm);
    assert_eq!(toolkits, expected);
}

/// Reads a job file of Batch AI in JSON and in YAML, with its envelope and without; nothing but the
/// cluster may be missing.
fn reads_as_it_is(path: &Path) -> Toolkit {
    let text = fs::read_to_string(path).unwrap();
    let parsed = read(&text, Format::Json).unwrap_or_else(|e| panic!("{path:?}: {e}"));
    assert_eq!(parsed.warnings, [], "{path:?}");
    assert!(parsed.message.node_count > 0);
    assert!(parsed.message.mount_volumes.is_some());
    // Accepted as it is; the cluster alone is still to be named.
    file::job_file("job.json", &text, Format::Json).unwrap_or_else(|e| panic!("{path:?}: {e}"));
    let missing = validate::job(&parsed.message);
    assert!(
        missing.iter().all(|one| one.field == "cluster"),
        "{path:?}: {missing:?}"
    );
    let value: Value = serde_json::from_str(&text).unwrap();
    let from_yaml = read(&yaml(&value), Format::Yaml).unwrap();
    assert_eq!(from_yaml.message, parsed.message, "{path:?}");
    let bare = read(&value["properties"].to_string(), Format::Json).unwrap();
    assert_eq!(bare.message, parsed.message, "{path:?}");
    reads_again_as_shown(&parsed.message);
    Toolkit::of(&parsed.message).unwrap()
}

/// What `job show` prints of the job is a job file that says the same.
fn reads_again_as_shown(spec: &JobSpec) {
    let shown = trainyard_shared::text::json::to_json(&Job {
        name: "workspaces/w/experiments/e/jobs/j".to_owned(),
        uid: "u".to_owned(),
        spec: Some(spec.clone()),
        creation_time: Some(prost_types::Timestamp::default()),
        execution_state: ExecutionState::Failed.into(),
        attempts: vec![Attempt::default()],
        ..Job::default()
    });
    for (text, format) in [
        (shown.to_string(), Format::Json),
        (yaml(&shown), Format::Yaml),
    ] {
        let again = read(&text, format).unwrap_or_else(|error| panic!("{error}\n{text}"));
        assert_eq!(again.message, *spec, "{text}");
        assert_eq!(again.warnings, [], "{text}");
    }
}

#[test]
fn what_stands_beside_a_shown_job_is_no_field_of_it() {
    let text = r#"{"name": "n", "spec": {"nodeCount": 0}, "colour": 1}"#;
    let refused = file::job_file("job.json", text, Format::Json).unwrap_err();
    for field in ["nodeCount", "colour"] {
        assert!(refused.errors.iter().any(|error| error.field == field));
    }
    assert!(refused.errors.iter().all(|error| error.field != "name"));
}

/// A job without fault.
fn job() -> Value {
    json!({
        "cluster": {"id": "gpus"},
        "nodeCount": 2,
        "schedulingPriority": "High",
        "pyTorchSettings": {
            "pythonScriptFilePath": "$AZ_BATCHAI_JOB_MOUNT_ROOT/scripts/train.py",
            "communicationBackend": "Gloo",
            "processCount": 4,
        },
        "stdOutErrPathPrefix": "$AZ_BATCHAI_JOB_MOUNT_ROOT/logs",
        "mountVolumes": {
            "azureFileShares": [
                {"azureFileUrl": "https://acc.file.core.windows.net/logs", "relativeMountPath": "logs"},
            ],
            "fileServers": [{"fileServer": {"id": "nfs"}, "relativeMountPath": "data"}],
        },
        "inputDirectories": [{"id": "DATA", "path": "$AZ_BATCHAI_JOB_MOUNT_ROOT/data"}],
        "outputDirectories": [{"id": "MODEL", "pathPrefix": "/out", "pathSuffix": "Models"}],
        "environmentVariables": [{"name": "A", "value": "1"}],
        "constraints": {"maxWallClockTime": "PT1H"},
        "resourcesPerNode": {"gpus": 1},
    })
}

#[test]
fn a_good_job_is_good() {
    let text = serde_json::to_string_pretty(&job()).unwrap();
    let parsed = file::job_file("job.json", &text, Format::Json).unwrap();
    let spec = &parsed.message;
    assert_eq!(spec.scheduling_priority(), SchedulingPriority::High);
    reads_again_as_shown(spec);
    assert_eq!(
        spec.constraints
            .clone()
            .unwrap()
            .max_wall_clock_time
            .unwrap()
            .seconds,
        3600
    );
    assert_eq!(parsed.warnings, []);
    // Fields, entries of lists and fields that the file lacks are all found.
    assert_eq!(
        parsed.locate("nodeCount"),
        Some((line(&text, "nodeCount"), 16))
    );
    assert_eq!(
        parsed
            .locate("mountVolumes.azureFileShares[0].relativeMountPath")
            .unwrap()
            .0,
        line(&text, "relativeMountPath")
    );
    let settings = line(&text, "pyTorchSettings");
    assert_eq!(
        parsed.locate("pyTorchSettings.commandLineArgs"),
        Some((settings, 3))
    );
    assert_eq!(parsed.locate("jobPreparation.commandLine"), Some((1, 1)));
}

fn line(text: &str, word: &str) -> usize {
    1 + text.lines().position(|line| line.contains(word)).unwrap()
}

#[test]
fn the_format_is_guessed() {
    for (name, text, format) in [
        ("job.yaml", "{}", Format::Yaml),
        ("JOB.YML", "{}", Format::Yaml),
        ("job.json", "a: 1", Format::Json),
        ("-", " \n{\"a\": 1}", Format::Json),
        ("-", "a: 1", Format::Yaml),
    ] {
        assert_eq!(Format::guess(name, text), format, "{name} {text}");
    }
}
