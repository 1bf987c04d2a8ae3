//! `trainyard job create` with a file that describes a set. Flags apply to every job of the set.

use std::collections::BTreeSet;

use trainyard_proto::v1::{CreateJobSetRequest, JobSetEntry, JobSpec};
use trainyard_runtime::client::new_request_id;
use trainyard_shared::names::JobName;
use trainyard_shared::validate;

use super::{CreateArgs, SweepArgs, apply_flags, report_array, send_context};
use crate::context::Context;
use crate::error::Error;
use crate::input::job_file::ParsedFile;
use crate::output::console::{note, warn};

/// Refuses the flags of a sweep.
pub(crate) fn refuse_sweep(flags: &SweepArgs) -> Result<(), Error> {
    match flags.over(None)? {
        Some(_) => Err(Error::usage(
            "a set cannot be a sweep; use replicas, or create one set for each value with --set",
        )),
        None => Ok(()),
    }
}

pub(super) async fn run(
    context: &Context,
    name: JobName,
    (mut jobs, mut parsed): (Vec<JobSetEntry>, ParsedFile<JobSpec>),
    args: &CreateArgs,
) -> Result<u8, Error> {
    refuse_sweep(&args.sweep)?;
    for (index, entry) in jobs.iter_mut().enumerate() {
        let spec = entry.spec.get_or_insert_default();
        // Some flags differ for the jobs of a set. The schedulers fill in the real value.
        spec.set_member = Some(Box::default());
        for (field, flag) in apply_flags(spec, &name, args)? {
            parsed.given_by_flag(format!("jobs[{index}].{field}"), flag);
        }
        spec.set_member = None;
    }
    let violations = validate::job_set(&jobs);
    if !violations.is_empty() {
        return Err(parsed.refusal(violations));
    }
    let api = context.api()?;
    super::ensure_experiment(&api, &name, args).await;
    let mut reported = BTreeSet::new();
    for spec in jobs.iter_mut().flat_map(|entry| &mut entry.spec) {
        let remark = send_context(context, &api, (&name, spec), args).await?;
        if reported.insert(spec.context.as_ref().map(|sent| sent.sha256.clone())) {
            remark.iter().for_each(|remark| note(remark));
        }
    }
    let specs = jobs.iter().flat_map(|entry| &entry.spec);
    let request = CreateJobSetRequest {
        registry_logins: (args.job).registry_logins(specs.filter(|_| !args.dry_run), None),
        parent: name.parent().to_string(),
        job_id: name.id().to_owned(),
        jobs,
        request_id: new_request_id(),
        validate_only: args.dry_run,
        with_dependents: args.job.with_dependents,
        ..CreateJobSetRequest::default()
    };
    let set = api
        .create_job_set(request)
        .await
        .map_err(|status| parsed.explain(status))?;
    warn(&set.warnings);
    let name = set.set.parse().unwrap_or(name);
    report_array(context, &api, &name, &set, args.then(), args.dry_run).await
}
