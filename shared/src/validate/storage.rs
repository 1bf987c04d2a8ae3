//! Validates a new job's context, its mounts by name, and the environment of its submitter.

use trainyard_proto::v1::{IfExists, JobContext, JobSpec, ResourceId, UnpackPlace};

use super::checks::Checker;
use crate::job::inherited;
use crate::job::storage::{CONTEXTS, expand, has_default_output, names_storage};
use crate::job::variables::MAX_VARIABLE_BYTES;
use crate::limits::MAX_PATH_BYTES;
use crate::violation::FieldViolation;

/// As [`super::job`], for a job that its client and the schedulers have yet to complete.
#[must_use]
pub fn draft(spec: &JobSpec) -> Vec<FieldViolation> {
    let (mut spec, any) = (spec.clone(), || "any".to_owned());
    crate::job::expansion::append(&mut spec);
    if spec.cluster.is_none() && spec.clusters.is_empty() {
        spec.cluster = Some(ResourceId { id: any() });
    }
    if has_default_output(&spec) {
        spec.output_storage = any();
    }
    if spec.inherit_environment && spec.caller_environment.is_empty() {
        spec.caller_environment.push("A=".to_owned());
    }
    if let Some(context) = &mut spec.context {
        context.storage = any();
        if context.sha256.is_empty() && !context.directory.is_empty() {
            context.sha256 = "0".repeat(64);
        }
    }
    super::job(&spec)
}

pub(super) fn check(c: &mut Checker, spec: &JobSpec) {
    environment(c, spec);
    sequence(c, spec);
    if spec.slurm_settings.is_some() && (spec.context.is_some() || spec.inherit_environment) {
        c.wrong(
            "slurmSettings",
            "has its own directory and environment; remove context and inheritEnvironment",
        );
    }
    if let Some(given) = &spec.context {
        c.within("context", |c| context(c, spec, given));
    }
    c.each("mounts", &spec.mounts, |c, mount| {
        c.required("storage", &mount.storage, "the name of a storage");
        if c.required("path", &mount.path, "an absolute path, such as /data") {
            super::job::mount_path(c, "path", &mount.path);
        }
    });
    if names_storage(spec) && c.is_empty() && super::job::sealed_job(spec).is_empty() {
        // For example, two mounts overlap.
        for violation in super::job::sealed_job(&expand(spec.clone(), None)) {
            c.wrong("mounts", violation.message);
        }
    }
}

fn context(c: &mut Checker, spec: &JobSpec, context: &JobContext) {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    if context.sha256.len() != 64 || !context.sha256.bytes().all(is_digit) {
        c.wrong("sha256", "must have 64 lowercase hexadecimal digits; `trainyard job create` uploads the directory and sets it");
    }
    c.plain("directory", &context.directory, MAX_PATH_BYTES);
    if context.git_commit.len() > 64 || !context.git_commit.bytes().all(is_digit) {
        c.wrong("gitCommit", "must be a commit's hexadecimal ID");
    }
    if UnpackPlace::try_from(context.unpack_on).is_err() {
        c.wrong("unpackOn", "unknown value; write storage or node");
    }
    // Old data: a stored job may have this preparation, which would put the old code over the new.
    if spec
        .job_preparation
        .iter()
        .any(|own| own.command_line.contains(CONTEXTS))
    {
        c.wrong("", "the jobPreparation already unpacks an earlier context; make a new job file with `trainyard run --dry-run`");
    } else if !spec.working_directory.is_empty() {
        c.wrong(
            "",
            "the job already sets workingDirectory; keep one of the two",
        );
    }
}

fn sequence(c: &mut Checker, spec: &JobSpec) {
    if IfExists::try_from(spec.if_exists).is_err() {
        c.wrong("ifExists", "unknown value; write new or continue");
    }
    if !spec.arguments.is_empty() {
        c.wrong(
            "arguments",
            "needs a toolkit with a command line, such as customToolkitSettings",
        );
    }
    if !spec.umask.is_empty() && inherited::umask(spec).is_none() {
        c.wrong(
            "umask",
            "must be at most four octal digits, such as \"002\"",
        );
    }
}

fn environment(c: &mut Checker, spec: &JobSpec) {
    if spec.inherit_environment == spec.caller_environment.is_empty() {
        c.wrong(
            "inheritEnvironment",
            "must be set together with callerEnvironment, which `trainyard job create` fills in",
        );
    }
    let is_valid = |entry: &String| {
        entry.find('=') > Some(0) && !entry.contains('\0') && entry.len() < MAX_VARIABLE_BYTES
    };
    if !spec.caller_environment.iter().all(is_valid) {
        c.wrong(
            "callerEnvironment",
            "each entry must be NAME=VALUE, shorter than 128 KiB and without NUL",
        );
    }
}
