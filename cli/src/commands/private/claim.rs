//! Lets only one allocation use a data directory at a time.
//!
//! File locks do not reach other hosts on every shared file system. Instead, each start takes the
//! next number in `allocations/` with an atomic rename, once the previous one has released its
//! claim or Slurm says that its job has ended.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::site_dir::{SiteDir, write};
use super::slurm::{JobState, SlurmJob};
use crate::error::{Error, cannot};
use crate::output::console::note;

/// Files of a claim: the Slurm job, the dashboard's address once the site is ready, a request to
/// stop, and why the site is ending and has ended.
const HOLDER: &str = "job";
pub(super) const DASHBOARD: &str = "dashboard";
pub(super) const STOP: &str = "stop";
pub(super) const ENDING: &str = "ending";
pub(super) const ENDED: &str = "ended";
/// Starts whose logs are kept.
const KEPT: usize = 20;
/// Longest wait for an allocation that is ending, and the pause between two questions to Slurm.
const HANDOVER_MAX: Duration = Duration::from_secs(600);
const HANDOVER_PAUSE: Duration = Duration::from_secs(5);

/// One start of the site.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) number: u32,
    pub(super) dir: PathBuf,
    pub(super) job: SlurmJob,
}

impl Claim {
    /// The latest start; `None`: there was none.
    pub(super) fn latest(site: &SiteDir) -> Result<Option<Self>, Error> {
        let Some((number, dir)) = all(site)?.pop() else {
            return Ok(None);
        };
        let path = dir.join(HOLDER);
        let text = fs::read_to_string(&path).map_err(cannot("read", &path))?;
        let job = SlurmJob::from_line(&text)
            .ok_or_else(|| cannot("read", &path)("it is damaged; remove its directory"))?;
        Ok(Some(Self { number, dir, job }))
    }

    /// Takes the directory for this job. Waits for an allocation that is ending, and fails if one
    /// is running.
    pub(super) async fn take(site: &SiteDir, job: &SlurmJob) -> Result<Self, Error> {
        let (started, mut has_told) = (Instant::now(), false);
        loop {
            let latest = Self::latest(site)?;
            if let Some(other) = &latest {
                let (state, id) = (other.state_for(job).await?, other.job.id);
                let is_ending = state == JobState::Ending || other.read(ENDING).is_some();
                if state != JobState::Ended {
                    if !is_ending || started.elapsed() > HANDOVER_MAX {
                        return Err(Error::failure(format!(
                            "Slurm job {id} is using {}; submit with `--dependency=afterany:{id}` to continue after it, or pass another \
                             `--data DIR`",
                            site.0.display()
                        )));
                    }
                    if !std::mem::replace(&mut has_told, true) {
                        note(&format!("trainyard: waiting for Slurm job {id} to end"));
                    }
                    tokio::time::sleep(HANDOVER_PAUSE).await;
                    continue;
                }
            }
            let number = latest.map_or(1, |claim| claim.number.saturating_add(1));
            if let Some(claim) = Self::create(site, number, job)? {
                for (_, old) in all(site)?.iter().rev().skip(KEPT) {
                    let _ = fs::remove_dir_all(old);
                }
                return Ok(claim);
            }
        }
    }

    /// The state of this claim, for a job that wants the directory.
    async fn state_for(&self, next: &SlurmJob) -> Result<JobState, Error> {
        if self.read(ENDED).is_some() {
            return Ok(JobState::Ended);
        }
        let SlurmJob {
            id,
            restarts,
            cluster,
        } = &self.job;
        if *cluster != next.cluster {
            return Err(Error::failure(format!(
                "job {id} of the Slurm cluster {cluster} may be using this directory; if it has ended, run `touch {}`",
                self.dir.join(ENDED).display()
            )));
        }
        // Slurm keeps the ID of a job that it requeues.
        if *id == next.id && *restarts < next.restarts {
            return Ok(JobState::Ended);
        }
        self.job.state().await
    }

    /// `None`: another job took this number first.
    fn create(site: &SiteDir, number: u32, job: &SlurmJob) -> Result<Option<Self>, Error> {
        let dir = site.allocations().join(number.to_string());
        let draft = tempfile::tempdir_in(site.allocations()).map_err(cannot("create", &dir))?;
        write(&draft.path().join(HOLDER), job.to_line())?;
        match fs::rename(draft.path(), &dir) {
            Ok(()) => Ok(Some(Self {
                number,
                dir,
                job: job.clone(),
            })),
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::DirectoryNotEmpty | ErrorKind::AlreadyExists
                ) =>
            {
                Ok(None)
            }
            Err(error) => Err(cannot("create", &dir)(error)),
        }
    }

    /// Whether a later start has the directory, because Slurm gave up this job's host.
    pub(super) fn is_superseded(&self, site: &SiteDir) -> bool {
        all(site).is_ok_and(|all| all.last().is_some_and(|(last, _)| *last > self.number))
    }

    pub(super) fn read(&self, name: &str) -> Option<String> {
        // Opening the directory makes an NFS client forget that the file did not exist.
        let _ = fs::read_dir(&self.dir);
        fs::read_to_string(self.dir.join(name)).ok()
    }

    pub(super) fn write(&self, name: &str, text: &str) -> Result<(), Error> {
        write(&self.dir.join(name), text)
    }
}

/// The numbers and directories of all starts, oldest first.
pub(super) fn all(site: &SiteDir) -> Result<Vec<(u32, PathBuf)>, Error> {
    let _ = fs::read_dir(&site.0);
    let path = site.allocations();
    let entries = match fs::read_dir(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(cannot("read", &path))?,
    };
    let numbered =
        |entry: fs::DirEntry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path()));
    let mut all: Vec<(u32, PathBuf)> = entries.flatten().filter_map(numbered).collect();
    all.sort();
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_directory_passes_only_from_a_job_that_is_known_to_have_ended() {
        let dir = tempfile::tempdir().unwrap();
        let site = SiteDir(dir.path().to_owned());
        site.prepare().unwrap();
        let job = |line| SlurmJob::from_line(line).unwrap();
        let first = Claim::take(&site, &job("7 0 east")).await.unwrap();
        assert!(Claim::create(&site, 1, &job("8 0 east")).unwrap().is_none());
        let error = Claim::take(&site, &job("9 0 west")).await.unwrap_err();
        assert!(error.to_string().contains("cluster east"), "{error}");
        let requeued = Claim::take(&site, &job("7 1 east")).await.unwrap();
        assert!(first.is_superseded(&site) && !requeued.is_superseded(&site));
        requeued.write(ENDED, "").unwrap();
        assert_eq!(
            Claim::take(&site, &job("9 0 west")).await.unwrap().number,
            3
        );
    }
}
