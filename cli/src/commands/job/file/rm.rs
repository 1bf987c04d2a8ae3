//! `trainyard job file rm`: deletes files of a job by the job's name. It is `trainyard file rm`
//! with the path filled in, so it needs the same rights. All files are looked up before the first
//! is deleted.

use std::ffi::OsString;

use clap::Args;
use trainyard_proto::v1::{Job, MountVolumes, Workspace};
use trainyard_shared::job::bindings;
use trainyard_shared::job::continuation::output_segment;
use trainyard_shared::job::storage::{directory, expanded};

use super::directory::{JobDirectoryArgs, below, result_directories};
use crate::api::Api;
use crate::args::YesArg;
use crate::commands::job::logs::path::{self};
use crate::context::Context;
use crate::error::Error;
use crate::output::console::confirm;
use crate::output::text::last_segment;
use crate::storage::client::Storage;
use crate::storage::source::{argument, join};

#[derive(Debug, Args)]
#[command(mut_arg("attempt", |arg| arg.hide(true)))]
pub(crate) struct RmArgs {
    #[command(flatten)]
    place: JobDirectoryArgs,
    /// Files to delete, or directories with `-r`
    #[arg(required = true, value_name = "FILE")]
    files: Vec<OsString>,
    /// Delete directories and their contents
    #[arg(short, long)]
    recursive: bool,
    #[command(flatten)]
    yes: YesArg,
}

pub(super) async fn run(context: &Context, args: RmArgs) -> Result<(), Error> {
    if args.place.attempt.is_some() {
        return Err(Error::usage(
            "--attempt: all attempts share the files on the storage; omit the flag",
        ));
    }
    let (name, api) = (args.place.name(context).await?, context.api()?);
    let job = api.get_job(name.as_str()).await?;
    let ids = args
        .place
        .directory_id
        .clone()
        .map_or_else(|| result_directories(&job), |id| vec![id]);
    if !job.continued_by.is_empty() && ids != ["stdouterr"] {
        return Err(Error::failure(format!(
            "{name} was continued by {0}, so the files are no longer its own; delete them from {0}",
            crate::output::text::ids(&job.continued_by)
        )));
    }
    let mut places = Vec::new();
    for id in &ids {
        places.extend(
            locate(&api, &job, id)
                .await?
                .map(|(storage, top)| (id.as_str(), storage, top)),
        );
    }
    if places.is_empty() {
        let text = format!(
            "{name} has no directory {} on a storage of the workspace; `trainyard job show` says where its files are",
            ids.join(" or ")
        );
        return Err(Error::failure(text));
    }
    let mut targets = Vec::new();
    for file in args.files {
        let file = argument(file);
        let relative = join(&below(&args.place.path), &below(&file));
        if file.starts_with('/')
            || below(&file).is_empty()
            || relative
                .split('/')
                .any(|part| matches!(part, "" | "." | ".."))
        {
            return Err(Error::usage(format!(
                "{file:?} is not a path below the job's directory; name a file or subdirectory"
            )));
        }
        let (id, storage, top) = find(&places, &relative).await?;
        targets.push((
            format!("{relative} in the directory {id}"),
            storage,
            join(top, &relative),
        ));
    }
    let names: Vec<&str> = targets.iter().map(|(shown, ..)| shown.as_str()).collect();
    if args.recursive {
        let question = format!("Delete {} of {name}?", names.join(", "));
        confirm(args.yes.yes, &question, "nothing was deleted")?;
    }
    for (shown, storage, path) in targets {
        storage.delete(&path, args.recursive).await?;
        context.output().deleted(&shown)?;
    }
    Ok(())
}

/// The ID of a directory, its storage, and its path there.
type Place<'a> = (&'a str, Storage, String);

/// The only directory that has the file.
async fn find<'a>(places: &'a [Place<'a>], file: &str) -> Result<&'a Place<'a>, Error> {
    let mut found = Vec::new();
    for place @ (_, storage, top) in places {
        if storage.has(&join(top, file)).await? {
            found.push(place);
        }
    }
    let ids = |places: Vec<&Place<'_>>| {
        places
            .iter()
            .map(|(id, ..)| *id)
            .collect::<Vec<_>>()
            .join(" or ")
    };
    match found[..] {
        [only] => Ok(only),
        [] => Err(Error::failure(format!(
            "the job has no file {file} in the directory {}; nothing was deleted",
            ids(places.iter().collect())
        ))),
        _ => Err(Error::usage(format!(
            "{file} is in several directories; choose {} with -d",
            ids(found)
        ))),
    }
}

/// The storage of one of the job's directories, and its path there. `None`: it is not on a storage.
async fn locate(api: &Api, job: &Job, id: &str) -> Result<Option<(Storage, String)>, Error> {
    let spec = expanded(job);
    let written = match directory(&spec, id) {
        Some(output) => {
            let outputs = format!("{}/outputs", output_segment(job));
            join(&join(&output.path_prefix, &outputs), &output.path_suffix)
        }
        None if id == "stdouterr" => path::logs(job),
        None => return Ok(None),
    };
    let Some((root, rest)) = path::rooted(&written) else {
        return Ok(None);
    };
    let (workspace, volumes) = path::volumes(api, job, root).await?;
    let found = storage_of(rest, &volumes, &workspace);
    Ok(found.map(|(storage, path)| {
        (
            Storage::new(api.clone(), workspace.name.clone(), storage, ""),
            path,
        )
    }))
}

/// The name of the storage that is mounted at the start of `path`, and the path on that storage.
fn storage_of<'a>(
    path: &str,
    volumes: &'a MountVolumes,
    workspace: &'a Workspace,
) -> Option<(&'a str, String)> {
    let bound = |(account, share): (&str, &str)| {
        Some(bindings::bind(workspace, account, share)?.share.as_str())
    };
    let shares = volumes.azure_file_shares.iter().filter_map(|share| {
        Some((
            &share.relative_mount_path,
            bound(bindings::of_file_share(share)?)?,
            "",
        ))
    });
    let containers = volumes.azure_blob_file_systems.iter().filter_map(|blobs| {
        Some((
            &blobs.relative_mount_path,
            bound(bindings::of_container(blobs))?,
            "",
        ))
    });
    let servers = volumes.file_servers.iter().filter_map(|server| {
        let name = last_segment(&server.file_server.as_ref()?.id);
        Some((
            &server.relative_mount_path,
            name,
            server.source_directory.trim_matches('/'),
        ))
    });
    shares
        .chain(containers)
        .chain(servers)
        .find_map(|(mount, storage, top)| {
            let rest = path
                .strip_prefix(mount.trim_matches('/'))?
                .strip_prefix('/')?;
            Some((storage, join(top, rest)))
        })
}
