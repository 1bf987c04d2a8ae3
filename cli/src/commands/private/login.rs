//! The commands of a private site for the login node. They need only its directory and Slurm, so
//! they also work between allocations.

use std::time::Duration;

use tokio::time::sleep;
use trainyard_runtime::client::{discovery, is_outage};
use trainyard_shared::text::duration::length;

use super::claim::{Claim, DASHBOARD, ENDED, ENDING, STOP};
use super::daemons;
use super::site_dir::{SiteDir, connect};
use super::slurm::{self, JobState};
use crate::commands::dev::link;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::note;

/// Waiting looks at the directory each second, and asks Slurm after so many seconds.
const SLURM_PAUSE_S: u32 = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Stopped,
    Starting,
    Running,
    Ending,
}

/// The state of the site.
struct Report {
    phase: Phase,
    message: String,
    claim: Option<Claim>,
}

/// The phase by the files alone, which are out of date if the allocation was killed.
fn recorded(claim: &Claim) -> Phase {
    let mut marks = [
        (ENDED, Phase::Stopped),
        (ENDING, Phase::Ending),
        (DASHBOARD, Phase::Running),
    ]
    .into_iter();
    marks
        .find(|(name, _)| claim.read(name).is_some())
        .map_or(Phase::Starting, |(_, phase)| phase)
}

async fn report(site: &SiteDir) -> Result<Report, Error> {
    let Some(claim) = Claim::latest(site)? else {
        let message = format!(
            "no private site has run in {}; submit a batch script that runs `trainyard private start`, or pass `--data DIR`",
            site.0.display()
        );
        return Ok(Report {
            phase: Phase::Stopped,
            message,
            claim: None,
        });
    };
    let (id, phase) = (claim.job.id, recorded(&claim));
    let state = if phase == Phase::Stopped {
        JobState::Ended
    } else {
        claim.job.state().await?
    };
    let why = claim
        .read(ENDING)
        .unwrap_or_else(|| format!("Slurm job {id} was killed or lost its node"));
    let (phase, message) = match (state, phase) {
        (JobState::Ended, _) => (Phase::Stopped, site.not_running(&why)),
        (JobState::Ending, _) | (_, Phase::Ending) => {
            (Phase::Ending, format!("your private site is ending: {why}"))
        }
        (_, Phase::Starting) => (
            phase,
            format!("your private site is starting in Slurm job {id}"),
        ),
        (JobState::Running(left_s), _) => {
            let left = left_s.map_or_else(
                || "no time limit".to_owned(),
                |left_s| format!("{} left", length(left_s)),
            );
            (
                phase,
                format!("your private site is running in Slurm job {id}, which has {left}"),
            )
        }
    };
    Ok(Report {
        phase,
        message,
        claim: Some(claim),
    })
}

/// Waits until the files show another start or phase, or it is time to ask Slurm again.
async fn pause(site: &SiteDir, before: Option<(u32, Phase)>) {
    for _ in 0..SLURM_PAUSE_S {
        sleep(Duration::from_secs(1)).await;
        if look(site) != before {
            return;
        }
    }
}

fn look(site: &SiteDir) -> Option<(u32, Phase)> {
    let claim = Claim::latest(site).ok()??;
    Some((claim.number, recorded(&claim)))
}

pub(super) async fn status(context: &Context, site: &SiteDir) -> Result<u8, Error> {
    let report = report(site).await?;
    let value = serde_json::json!({
        "state": format!("{:?}", report.phase).to_lowercase(),
        "slurmJobId": report.claim.map(|claim| claim.job.id),
        "config": site.client_config().to_string_lossy(),
        "message": report.message,
    });
    let text = format!("{}\n", report.message);
    context.output().text_or_value(&text, &value)?;
    Ok(u8::from(report.phase != Phase::Running))
}

/// Prints a line for people, or an object with this key.
fn say(context: &Context, key: &str, text: &str) -> Result<(), Error> {
    (context.output()).text_or_value(&format!("{text}\n"), &serde_json::json!({key: text}))
}

pub(super) async fn wait(context: &Context, site: &SiteDir) -> Result<u8, Error> {
    let (first, mut has_told) = (look(site), false);
    loop {
        let before = look(site);
        let report = report(site).await?;
        if report.phase == Phase::Running {
            let config = site.client_config();
            say(context, "message", &report.message)?;
            if discovery::config_path().as_ref() != Some(&config) {
                note(&format!(
                    "to send commands to it: export TRAINYARD_CONFIG={}",
                    config.display()
                ));
            }
            return Ok(0);
        }
        let has_failed = before != first
            && report
                .claim
                .is_some_and(|claim| claim.read(DASHBOARD).is_none());
        if report.phase == Phase::Stopped && (has_failed || !slurm::has_jobs().await?) {
            return Err(Error::failure(report.message));
        }
        if !std::mem::replace(&mut has_told, true) {
            note("trainyard: waiting for one of your Slurm jobs to start the site");
        }
        pause(site, before).await;
    }
}

pub(super) async fn stop(context: &Context, site: &SiteDir) -> Result<u8, Error> {
    let report = report(site).await?;
    let Some(claim) = report.claim else {
        return Err(Error::failure(report.message));
    };
    if report.phase == Phase::Stopped {
        return say(context, "message", &report.message).map(|()| 0);
    }
    claim.write(STOP, "")?;
    note("trainyard: stopping; running jobs get their warning time and their grace time");
    loop {
        let before = look(site);
        if claim.read(ENDED).is_some()
            || claim.is_superseded(site)
            || claim.job.state().await? == JobState::Ended
        {
            let why = claim
                .read(ENDING)
                .unwrap_or_else(|| "it was killed".to_owned());
            return say(context, "message", &format!("the site has ended: {why}")).map(|()| 0);
        }
        pause(site, before).await;
    }
}

pub(super) async fn dashboard(context: &Context, site: &SiteDir) -> Result<u8, Error> {
    let report = report(site).await?;
    let address = report
        .claim
        .filter(|_| report.phase != Phase::Stopped)
        .and_then(|claim| claim.read(DASHBOARD));
    let address = address.ok_or_else(|| Error::failure(report.message))?;
    link::make_stdout_private()?;
    let api = connect(&site.client_config())?;
    let link = link::create(&api, &daemons::user(), &format!("https://{address}")).await?;
    say(context, "link", &link)?;
    let login = nix::unistd::gethostname().unwrap_or_default();
    note(&format!(
        "The link is a password for eight hours. From your own computer, run `ssh -N -L 8443:{address} {}` and replace {address} in the link with \
         localhost:8443",
        login.to_string_lossy()
    ));
    Ok(0)
}

/// After a command found no scheduler: says so if a private site was killed before it could tell
/// its clients.
pub(crate) async fn explain_outage(context: &Context, result: &Result<u8, Error>) {
    if matches!(result, Err(Error::Remote(status)) if is_outage(status))
        && let Some(site) = context
            .named_by_file()
            .and_then(|(config, _)| SiteDir::of_config(config))
        && let Ok(report) = report(&site).await
    {
        note(&format!("trainyard: {}", report.message));
    }
}
