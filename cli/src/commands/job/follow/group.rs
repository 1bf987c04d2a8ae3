//! Follows the jobs of an array or a set at once. Each line starts with the name of its job.
//!
//! One watch covers all jobs, and only those that have started get streams of their own, so a long
//! queue costs nothing.

use std::collections::VecDeque;
use std::pin::pin;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use trainyard_proto::v1::Job;
use trainyard_shared::job::accessors::{has_ended, short_name};

use super::{Follow, Options};
use crate::api::Api;
use crate::commands::job::wait::many::{JobEnd, until_each};
use crate::error::Error;
use crate::output::console::Console;

/// Finished jobs that are read at the same time. Running jobs never wait for them.
const FINISHED_AT_ONCE: usize = 4;

/// Returns when all jobs have finished and are printed. The status is the highest of the jobs'.
pub(crate) async fn run(
    api: &Api,
    names: &[String],
    options: Options,
    only: Option<&str>,
) -> Result<u8, Error> {
    let (sender, mut started) = mpsc::unbounded_channel();
    let has_started = |job: &Job| !job.attempts.is_empty() || has_ended(job);
    let mut watch = pin!(until_each(
        api,
        names,
        true,
        has_started,
        move |_, end, _| {
            if let JobEnd::Job(job) = end {
                let _ = sender.send((job.name.clone(), short_name(job).to_owned(), has_ended(job)));
            }
        }
    ));
    let follow = |name: String, tag: String| {
        let (api, only) = (api.clone(), only.map(str::to_owned));
        async move {
            let mut follow = Follow::new(api, name.parse()?, Console::standard(), options);
            follow.tag = Some(tag);
            follow.only(only.as_deref()).run().await
        }
    };
    let (mut running, mut reading, mut finished) =
        (JoinSet::new(), JoinSet::new(), VecDeque::new());
    let (mut is_watching, mut status) = (true, 0);
    loop {
        while reading.len() < FINISHED_AT_ONCE
            && let Some((name, tag)) = finished.pop_front()
        {
            reading.spawn(follow(name, tag));
        }
        let ended = tokio::select! {
            watched = &mut watch, if is_watching => {
                is_watching = false;
                watched?;
                continue;
            }
            Some((name, tag, is_finished)) = started.recv() => {
                if is_finished {
                    finished.push_back((name, tag));
                } else {
                    running.spawn(follow(name, tag));
                }
                continue;
            }
            Some(ended) = running.join_next() => ended,
            Some(ended) = reading.join_next() => ended,
            else => return Ok(status),
        };
        match ended.map_err(|error| Error::failure(error.to_string()))? {
            Ok(code) => status = status.max(code),
            Err(error @ Error::Output(_)) => return Err(error),
            // One lost node must not hide the other jobs.
            Err(error) => {
                error.print();
                status = status.max(error.exit_status());
            }
        }
    }
}
